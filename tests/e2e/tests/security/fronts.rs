//! The rights that the commands of AMQP and Redis need, on real connections.

mod amqp;
mod redis;

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::Result;
use quipu_tests::{Broker, Launch, encrypt, free_address};

use super::site::{Site, field};

const ADMIN: &str = "--certs-dir data/certs/users/admin";
const USER: &str = "app";

/// Commands, after the rights that they need as options of `quipu acl allow`.
type Row<C> = (&'static [&'static str], C);

/// A secure node with one front, and a user without rights.
struct Front {
    _broker: Broker,
    site: Site,
    address: SocketAddr,
    password: String,
    rights: Vec<&'static str>,
}

impl Front {
    fn start(listener: &str) -> Result<Self> {
        let (mut site, address) = (Site::new()?, free_address()?);
        let broker = Launch::dev(&site.path("data"))
            .argument("--secure")
            .argument(&format!("{listener}={address}"))
            .trust(&site.path("data/certs/ca.crt"))
            .start()?;
        site.brokers = broker.grpc().to_owned();
        let created = site.run(ADMIN, &format!("user create {USER} --json"))?;
        Ok(Self {
            _broker: broker,
            site,
            address,
            password: field(&created, "password")?,
            rights: Vec::new(),
        })
    }

    fn connect(&self) -> Result<impl Read + Write + use<>> {
        let stream = TcpStream::connect(self.address)?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        stream.set_nodelay(true)?;
        encrypt(stream, &self.site.path("data/certs/ca.crt"))
    }

    fn grant_only(&mut self, rights: Vec<&'static str>) -> Result<()> {
        for right in self.rights.iter().filter(|it| !rights.contains(it)) {
            self.site
                .run(ADMIN, &format!("acl remove {USER} {right}"))?;
        }
        for right in rights.iter().filter(|it| !self.rights.contains(it)) {
            self.site.run(ADMIN, &format!("acl allow {USER} {right}"))?;
        }
        self.rights = rights;
        Ok(())
    }

    /// Calls `check` without each of the rights, and then with `true` and exactly these rights.
    fn try_rights(
        &mut self,
        rights: &[&'static str],
        mut check: impl FnMut(bool) -> Result<()>,
    ) -> Result<()> {
        for missing in rights.iter().map(Some).chain([None]) {
            let granted = rights.iter().filter(|it| Some(*it) != missing);
            self.grant_only(granted.copied().collect())?;
            check(missing.is_none()).map_err(|it| it.context(format!("with {:?}", self.rights)))?;
        }
        Ok(())
    }
}
