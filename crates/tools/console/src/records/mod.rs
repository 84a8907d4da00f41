//! Reads, searches and writes records.

mod bookmark;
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
mod workbook;
mod write;

pub(crate) use self::{
    bookmark::{Bookmark, RANGE_PARAMETERS, consumer_config},
    cursor::Cursor,
    decoding::{Decoding, Fit, Part, Written},
    download::{FileFormat, download},
    encoding::{Encoded, SchemaChoice, encode, encodes_to, topic_schema},
    preview::Preview,
    read::{consume, record_at},
    search::{search, search_before},
    step::{Found, SearchStep},
    write::{borrow_record, produce},
};
