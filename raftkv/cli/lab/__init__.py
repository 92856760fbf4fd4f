"""Commands for experiments: simulations, benchmarks and the playground."""
