//! The network between the nodes. Each node has its own network namespace, and a bridge connects
//! them. This program is attached to the bridge.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::Path,
    process::Command,
};

use anyhow::Result;

use crate::shell::run;

/// The last byte of the bridge's address, which this program and its clients use.
pub(crate) const HUB: u8 = 254;

/// The port on which nodes serve clients and other nodes.
pub(crate) const GRPC_PORT: u16 = 9093;
/// A second port of each node, for traffic that has passed through a peer's [proxy](crate::proxy).
pub(crate) const PROXIED_PORT: u16 = 9193;
/// The base port of a node's proxies. The proxy for node N listens on this port plus N, in the
/// namespace of the sending node.
pub(crate) const PROXY_PORT: u16 = 7000;

/// Returns a node's address.
pub(crate) fn address(node: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 99, 0, node))
}

/// Returns the path of a node's network namespace.
pub(crate) fn namespace(node: u8) -> String {
    format!("/run/netns/node{node}")
}

/// Returns a command that starts a program in a node's namespace.
pub(crate) fn command(node: u8, program: &Path) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", namespace(node)));
    command.arg(program);
    command
}

/// Runs a command in a node's namespace.
fn inside(node: u8, command: &str) -> Result<()> {
    run(&format!("nsenter --net={} {command}", namespace(node))).map(drop)
}

/// Creates the bridge. This process must be in its own network and mount namespaces, so that
/// nothing remains when it exits.
///
/// # Errors
/// Returns an error if a command fails.
pub(crate) fn build_hub() -> Result<()> {
    run("mkdir -p /run/netns")?;
    run("mount -t tmpfs none /run/netns")?;
    run("ip link set lo up")?;
    run("ip link add hub type bridge")?;
    run(&format!("ip addr add {}/24 dev hub", address(HUB)))?;
    run("ip link set hub up").map(drop)
}

/// Creates a node's namespace and its link to the bridge.
///
/// # Errors
/// Returns an error if a command fails.
pub(crate) fn build_node(node: u8) -> Result<()> {
    run(&format!("ip netns add node{node}"))?;
    run(&format!(
        "ip link add node{node} type veth peer name eth0 netns node{node}"
    ))?;
    run(&format!("ip link set node{node} master hub up"))?;
    let ip = format!("ip -n node{node}");
    run(&format!("{ip} addr add {}/24 dev eth0", address(node)))?;
    run(&format!("{ip} link set eth0 up"))?;
    run(&format!("{ip} link set lo up"))?;
    inside(
        node,
        &format!(
            "iptables -w -t nat -A PREROUTING -p tcp --dport {PROXIED_PORT} -j REDIRECT --to-port {GRPC_PORT}"
        ),
    )
}

/// The source of blocked traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrafficSource {
    Node(u8),
    Clients,
}

/// Drops all packets from a source to node `to`.
///
/// # Errors
/// Returns an error if the command fails.
pub(crate) fn cut(from: TrafficSource, to: u8) -> Result<()> {
    let source = match from {
        TrafficSource::Node(node) => address(node),
        TrafficSource::Clients => address(HUB),
    };
    inside(to, &format!("iptables -w -A INPUT -s {source} -j DROP"))
}

/// Takes a node's link down.
///
/// # Errors
/// Returns an error if the command fails.
pub(crate) fn unplug(node: u8) -> Result<()> {
    run(&format!("ip link set node{node} down")).map(drop)
}

/// Routes new connections from `from` to `to` through the proxy and resets open ones.
///
/// # Errors
/// Returns an error if a command fails.
pub(crate) fn divert(from: u8, to: u8) -> Result<()> {
    let peer = address(to);
    let port = PROXY_PORT + u16::from(to);
    inside(
        from,
        &format!(
            "iptables -w -t nat -A OUTPUT -p tcp -d {peer} --dport {GRPC_PORT} -j REDIRECT --to-port {port}"
        ),
    )?;
    inside(
        from,
        &format!(
            "iptables -w -A OUTPUT -p tcp -d {peer} --dport {GRPC_PORT} -j REJECT --reject-with tcp-reset"
        ),
    )
}

/// Stops resetting connections after [`divert`].
///
/// # Errors
/// Returns an error if the command fails.
pub(crate) fn end_reset(node: u8) -> Result<()> {
    inside(node, "iptables -w -F OUTPUT")
}

/// Removes all network faults of a node.
///
/// # Errors
/// Returns an error if a command fails.
pub(crate) fn heal(node: u8) -> Result<()> {
    run(&format!("ip link set node{node} up"))?;
    inside(node, "iptables -w -F INPUT")?;
    inside(node, "iptables -w -F OUTPUT")?;
    inside(node, "iptables -w -t nat -F OUTPUT")
}
