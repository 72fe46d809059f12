//! The Kubernetes CSI driver of heliofs.
