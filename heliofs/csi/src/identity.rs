//! The CSI Identity service.

use tonic::{Request, Response};

use crate::status::Reply;
use crate::wire::csi::identity_server::Identity;
use crate::wire::csi::plugin_capability::{
    Service, Type, VolumeExpansion, service, volume_expansion,
};
use crate::wire::csi::{Empty, PluginCapabilities, PluginCapability, PluginInfo};

/// Checks a driver's name against the rule of the CSI specification.
///
/// # Errors
///
/// Says what a name may contain.
pub fn check_driver_name(name: &str) -> Result<String, String> {
    let is_edge = |c: char| c.is_ascii_alphanumeric();
    let is_valid = name.len() <= 63
        && name.starts_with(is_edge)
        && name.ends_with(is_edge)
        && name.chars().all(|c| is_edge(c) || matches!(c, '-' | '.'));
    is_valid.then(|| name.to_owned()).ok_or_else(|| {
        "use at most 63 letters, digits, dashes and dots, with a letter or digit at each end".into()
    })
}

pub(crate) struct Plugin {
    pub(crate) name: String,
}

#[tonic::async_trait]
impl Identity for Plugin {
    async fn get_plugin_info(&self, _: Request<Empty>) -> Reply<PluginInfo> {
        Ok(Response::new(PluginInfo {
            name: self.name.clone(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn get_plugin_capabilities(&self, _: Request<Empty>) -> Reply<PluginCapabilities> {
        let all = [
            Type::Service(Service {
                r#type: service::Type::ControllerService.into(),
            }),
            Type::VolumeExpansion(VolumeExpansion {
                r#type: volume_expansion::Type::Online.into(),
            }),
        ];
        let capabilities = all.map(|it| PluginCapability { r#type: Some(it) }).to_vec();
        Ok(Response::new(PluginCapabilities { capabilities }))
    }

    async fn probe(&self, _: Request<Empty>) -> Reply<Empty> {
        Ok(Response::new(Empty {}))
    }
}
