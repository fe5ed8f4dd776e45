"""The loads, by what they strain. A load is a function with `@load`."""
