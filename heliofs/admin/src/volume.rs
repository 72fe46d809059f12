//! Operations on one volume.
