"""`make bench ONLY=fleet`: many clients and many files. benches/README.md describes the method."""
