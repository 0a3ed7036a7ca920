"""Generators of the pages in docs/reference. `hack/generate-docs` and `hack/generate-resources` run them."""
