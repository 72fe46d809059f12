"""Random operator histories on real processes. docs/design/histories.md describes them."""
