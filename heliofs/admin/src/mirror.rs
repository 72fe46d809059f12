//! Operations on mirrors.
