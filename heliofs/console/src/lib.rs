//! A read-only web console for heliofs clusters.
