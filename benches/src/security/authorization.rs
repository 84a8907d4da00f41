//! Measures the authorization of a request, with a broker in this process.

use std::{hint::black_box, net::Ipv4Addr, time::Instant};

use anyhow::{Context, Result, ensure};
use quipu_auth::{CertifiedClient, Origin};
use quipu_broker::{
    Broker, BrokerConfig, SecurityConfig, TlsConfig,
    api::{BrokerApi, Resource, Session},
};
use quipu_model::{
    NodeId,
    acl::{Operation, Principal},
};

use super::node::{TOPIC, USER, acls, quipu, retry};
use crate::{
    report::{Report, median},
    scenarios::Settings,
};

pub(super) async fn run(settings: &Settings, report: &mut Report) -> Result<()> {
    let directory = tempfile::tempdir_in(&settings.data)?;
    let certs = directory.path().join("certs");
    quipu(
        settings,
        &["cert", "init"],
        &certs,
        &["--node", "localhost"],
    )?;
    let anywhere = (Ipv4Addr::LOCALHOST, 0).into();
    let mut config = BrokerConfig::new(
        NodeId::new(1),
        directory.path().join("data"),
        anywhere,
        anywhere,
    );
    config.security = Some(SecurityConfig::new(TlsConfig::from_dir(
        &certs.join("nodes/localhost"),
    )));
    let mut api = None;
    let broker = Broker::start(config, |given, server| {
        api = Some(given);
        server.serve()
    })
    .await?;
    let api = api.context("the broker has not started its server")?;
    let admin = session(&api, "admin")?;
    retry(|| async { Ok(admin.access().create_acls(&acls()?).await?) }).await?;
    let user = session(&api, USER)?;
    ensure!(
        !user.may(Operation::Write, Resource::Topic("other")),
        "the ACLs are not enforced"
    );
    report.row(
        "`Session::check` of a topic, 1,000 ACLs of the user",
        format!("{:.0} ns", nanoseconds(&user, settings)?),
        format!("super user {:.0} ns", nanoseconds(&admin, settings)?),
        "goal 100 ns",
    );
    Ok(broker.shutdown().await?)
}

fn session(api: &BrokerApi, user: &str) -> Result<Session> {
    let origin = Origin {
        address: Ipv4Addr::LOCALHOST.into(),
        is_encrypted: true,
        certificate: Some(CertifiedClient {
            principal: Principal::user(user)?,
            is_node: false,
        }),
    };
    Ok(api.session(api.authenticator(origin).without_credentials()?, ""))
}

fn nanoseconds(session: &Session, settings: &Settings) -> Result<f64> {
    let checks = settings.amount(2_000_000);
    let mut times = Vec::new();
    for _ in 0..settings.rounds {
        let start = Instant::now();
        for _ in 0..checks {
            session.check(
                black_box(Operation::Write),
                black_box(Resource::Topic(TOPIC)),
            )?;
        }
        times.push(start.elapsed().as_nanos() as f64 / checks as f64);
    }
    Ok(median(times))
}
