//! The generated messages and services.

#![allow(missing_docs, reason = "the .proto files document the messages")]
#![allow(clippy::all, clippy::unwrap_used, reason = "the code is generated")]

pub mod csi {
    tonic::include_proto!("csi.v1");
}

pub mod mounter {
    tonic::include_proto!("heliofs.csi.v1");
}

pub mod registration {
    tonic::include_proto!("pluginregistration");
}
