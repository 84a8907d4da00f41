//! The Redis serialization protocol: requests in, values out.

mod inline;
mod request;
mod value;

pub use self::{
    request::{Decoder, Limits, ProtocolError, Request},
    value::{Protocol, Value},
};
