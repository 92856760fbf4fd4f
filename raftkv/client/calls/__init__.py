"""Client methods and result types, with one module for each area of the API."""
