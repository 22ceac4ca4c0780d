//! The service `Identity`.

use tonic::{Request, Response, Result};

use crate::v1::plugin_capability::{Service, VolumeExpansion, service, volume_expansion};
use crate::v1::{self, PluginCapability};

#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) name: String,
    /// Whether only some machines have the driver.
    pub(crate) has_topology: bool,
}

impl v1::identity_server::Identity for Identity {
    async fn get_plugin_info(
        &self,
        _: Request<v1::GetPluginInfoRequest>,
    ) -> Result<Response<v1::GetPluginInfoResponse>> {
        let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Response::new(v1::GetPluginInfoResponse { name: self.name.clone(), vendor_version }))
    }

    /// Describes the whole driver, whichever services this process has.
    async fn get_plugin_capabilities(
        &self,
        _: Request<v1::GetPluginCapabilitiesRequest>,
    ) -> Result<Response<v1::GetPluginCapabilitiesResponse>> {
        let controller = Service { r#type: service::Type::ControllerService.into() };
        let groups = Service { r#type: service::Type::GroupControllerService.into() };
        let online = VolumeExpansion { r#type: volume_expansion::Type::Online.into() };
        let mut capabilities = vec![
            PluginCapability { service: Some(controller), volume_expansion: None },
            PluginCapability { service: None, volume_expansion: Some(online) },
            PluginCapability { service: Some(groups), volume_expansion: None },
        ];
        if self.has_topology {
            let topology = Service { r#type: service::Type::VolumeAccessibilityConstraints.into() };
            capabilities.push(PluginCapability { service: Some(topology), volume_expansion: None });
        }
        Ok(Response::new(v1::GetPluginCapabilitiesResponse { capabilities }))
    }

    /// Asks no cluster, because a restart of the driver would end no outage.
    async fn probe(&self, _: Request<v1::ProbeRequest>) -> Result<Response<v1::ProbeResponse>> {
        Ok(Response::new(v1::ProbeResponse {}))
    }
}
