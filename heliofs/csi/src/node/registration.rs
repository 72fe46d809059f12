//! Registers the node plugin with the kubelet, in place of the sidecar that usually does.

use tokio::sync::watch;
use tonic::{Request, Response};

use crate::status::Reply;
use crate::wire::registration::registration_server::Registration;
use crate::wire::registration::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};

pub(super) struct Registrar {
    pub(super) driver: String,
    /// The path of the CSI socket, as the kubelet sees it.
    pub(super) endpoint: String,
    /// Why the plugin is not registered.
    pub(super) problem: watch::Sender<Option<String>>,
}

#[tonic::async_trait]
impl Registration for Registrar {
    async fn get_info(&self, _: Request<InfoRequest>) -> Reply<PluginInfo> {
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".to_owned(),
            name: self.driver.clone(),
            endpoint: self.endpoint.clone(),
            supported_versions: vec!["1.0.0".to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Reply<RegistrationStatusResponse> {
        let RegistrationStatus {
            plugin_registered,
            error,
        } = request.into_inner();
        match plugin_registered {
            true => tracing::info!("registered with the kubelet"),
            // The kubelet tries again by itself.
            false => tracing::error!(error, "the kubelet rejected the plugin"),
        }
        let problem = (!plugin_registered).then(|| format!("rejected by the kubelet: {error}"));
        self.problem.send_replace(problem);
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
