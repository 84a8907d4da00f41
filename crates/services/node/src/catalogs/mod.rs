//! State that one coordinator changes, and of which every node has a copy in memory.
//!
//! A node sends a command with the version of its copy. The coordinator applies or refuses the
//! command, and answers with the changes that the node lacks. Between commands, each node follows
//! with a long poll.

mod catalog;
mod coordinator;
mod copy;
mod journal;

pub use self::{
    catalog::{CATALOG_LEASE, Catalog, CatalogReply, CatalogRequest},
    copy::{CatalogCopy, Versioned},
    journal::{Journal, detached},
};
