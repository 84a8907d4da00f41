//! The schema registry: its REST API, its ids, and topics that require its schemas.

mod api;
mod fronts;
mod ids;
pub(crate) mod rest;
mod spellings;
