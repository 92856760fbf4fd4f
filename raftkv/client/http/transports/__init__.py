"""The implementations of ``Transport``, on aiohttp and urllib3."""
