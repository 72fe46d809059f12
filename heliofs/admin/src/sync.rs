//! Copies new and changed objects between buckets or local directories.
