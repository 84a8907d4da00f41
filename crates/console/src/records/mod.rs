//! Reads, searches and writes records.

mod cursor;
mod decoding;
mod filter;
mod preview;
mod read;
mod search;
mod write;

pub(crate) use self::{
    cursor::Cursor,
    decoding::Decoding,
    preview::Preview,
    read::{consume, record_at},
    search::{Found, SearchStep, search, search_before},
    write::produce,
};
