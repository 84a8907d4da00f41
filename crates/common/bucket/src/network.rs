//! Creates the HTTP clients of stores.

use object_store::{
    ClientOptions,
    client::{HttpClient, HttpConnector, ReqwestConnector},
};

/// The library creates no client on a system without CA certificates, although `http://` needs
/// none. Such a system gets a client that trusts no server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Network;

impl HttpConnector for Network {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let connector = ReqwestConnector::default();
        connector
            .connect(options)
            .or_else(|_| connector.connect(&options.clone().with_no_system_certificates(true)))
    }
}
