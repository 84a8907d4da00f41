//! Reads, searches and writes records.

mod cursor;
mod decoding;
mod download;
mod encoding;
mod filter;
mod preview;
mod read;
mod replay;
mod search;
mod step;
mod write;

pub(crate) use self::{
    cursor::Cursor,
    decoding::{Decoding, Fit, Part, Written},
    download::download,
    encoding::{Encoded, SchemaChoice, encode, encodes_to, topic_schema},
    preview::Preview,
    read::{consume, record_at},
    search::{search, search_before},
    step::{Found, SearchStep},
    write::produce,
};
