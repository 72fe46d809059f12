//! Continuous backup of a volume's metadata to a bucket.
