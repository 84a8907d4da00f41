//! Looks up the names of other nodes, so that a slow name server delays no connection.
//!
//! A lookup outlasts the attempt that has begun it, and the next attempt gets its answer.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::watch, task::spawn_blocking, time::timeout};

/// How long a connection waits for a new answer if there is an earlier one. A restarted pod has a
/// new address, which a healthy name server tells at once.
const FRESH_ANSWER_TIMEOUT: Duration = Duration::from_millis(100);

type LookUp = dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync;

/// The answers for all names that this node has dialed.
pub(crate) struct NameLookups {
    look_up: Arc<LookUp>,
    names: Mutex<HashMap<Box<str>, watch::Sender<Name>>>,
}

#[derive(Debug, Default)]
struct Name {
    /// The last answer. A failed lookup leaves it, because its name server may be the cause.
    addresses: Vec<IpAddr>,
    /// The error of the last lookup.
    failure: Option<String>,
    is_asked: bool,
}

impl std::fmt::Debug for NameLookups {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NameLookups")
    }
}

impl NameLookups {
    /// Uses the resolver of the system.
    pub(crate) fn new() -> Self {
        Self {
            look_up: Arc::new(|host| Ok((host, 0).to_socket_addrs()?.map(|it| it.ip()).collect())),
            names: Mutex::default(),
        }
    }

    /// Returns the addresses of a host, which may be an IP address.
    pub(crate) async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = host.parse() {
            return Ok(vec![SocketAddr::new(address, port)]);
        }
        let mut name = self.ask(host);
        let is_known = !name.borrow().addresses.is_empty();
        let answered = async { drop(name.wait_for(|it| !it.is_asked).await) };
        match is_known {
            true => drop(timeout(FRESH_ANSWER_TIMEOUT, answered).await),
            false => answered.await,
        }
        let name = name.borrow();
        // The name of a deleted pod fails at once, and its address would only time out.
        if name.addresses.is_empty() || name.failure.is_some() && !name.is_asked {
            let cause = name.failure.as_deref().unwrap_or("the answer is empty");
            let message = format!("the name {host} has no address: {cause}");
            return Err(io::Error::other(message));
        }
        let addresses = name.addresses.iter();
        Ok(addresses.map(|it| SocketAddr::new(*it, port)).collect())
    }

    /// Starts a lookup unless one is running.
    fn ask(&self, host: &str) -> watch::Receiver<Name> {
        let name = self.names.lock().entry(host.into()).or_default().clone();
        let answers = name.subscribe();
        if name.send_if_modified(|it| !std::mem::replace(&mut it.is_asked, true)) {
            let (look_up, host) = (Arc::clone(&self.look_up), host.to_owned());
            // The system cannot cancel a lookup, and limits its time.
            spawn_blocking(move || {
                let answer = look_up(&host);
                name.send_modify(|name| {
                    name.is_asked = false;
                    match answer {
                        Ok(addresses) => (name.addresses, name.failure) = (addresses, None),
                        Err(error) => name.failure = Some(error.to_string()),
                    }
                });
            });
        }
        answers
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_late_answer_serves_the_next_attempt_and_outlasts_a_failure() {
        let (answers, asked) = mpsc::channel::<io::Result<Vec<IpAddr>>>();
        let asked = Mutex::new(asked);
        let lookups = NameLookups {
            look_up: Arc::new(move |_| asked.lock().recv().map_err(io::Error::other)?),
            names: Mutex::default(),
        };
        let answer = async |answer: io::Result<[u8; 4]>| {
            let mut name = lookups.ask("b");
            answers.send(answer.map(|it| vec![it.into()])).unwrap();
            drop(name.wait_for(|it| !it.is_asked).await);
        };
        let resolved = async || lookups.resolve("b", 7).await.unwrap()[0].to_string();
        assert!(lookups.resolve("b", 7).now_or_never().is_none());
        answer(Ok([127, 0, 0, 2])).await;
        assert_eq!(resolved().await, "127.0.0.2:7");
        answer(Err(io::ErrorKind::TimedOut.into())).await;
        assert_eq!(resolved().await, "127.0.0.2:7");
        answer(Ok([127, 0, 0, 3])).await;
        assert_eq!(resolved().await, "127.0.0.3:7");
    }

    #[tokio::test]
    async fn an_unknown_name_is_an_error_that_has_it() {
        let lookups = NameLookups {
            look_up: Arc::new(|_| Err(io::Error::other("not known"))),
            names: Mutex::default(),
        };
        let error = lookups.resolve("b", 7).await.unwrap_err();
        assert_eq!(error.to_string(), "the name b has no address: not known");
    }
}
