//! Groups without traffic: when they quiesce, and in which order they wake.

pub(crate) mod node_replicas;
pub(crate) mod quiescence;
mod rejoin;
pub(crate) mod rest;
pub(crate) mod returns;
pub(crate) mod wakes;
