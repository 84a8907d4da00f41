//! Reads, searches and writes records.

mod cursor;
mod decoding;
mod filter;
mod preview;
mod read;
mod replay;
mod search;
mod step;
mod write;

pub(crate) use self::{
    cursor::Cursor,
    decoding::Decoding,
    preview::Preview,
    read::{consume, record_at},
    search::{search, search_before},
    step::{Found, SearchStep},
    write::produce,
};
