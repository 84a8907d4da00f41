//! Passes the expiry of a key on to the jobs that a node returns or sets aside.

use crate::{
    packing::{Packer, Unpacker},
    record::unpack_database,
    store::Key,
};

/// The expiry of a key from which a step has removed elements. What a node stores for its client
/// ends at that time too.
#[derive(Clone, Debug, PartialEq)]
pub struct Expiry {
    /// The position of the step in its request.
    pub step: usize,
    pub(crate) key: Key,
    pub(crate) at_ms: i64,
}

impl Expiry {
    pub(crate) fn of(key: &Key, all: &[Self]) -> Option<i64> {
        all.iter().find(|it| it.key == *key).map(|it| it.at_ms)
    }

    pub(crate) fn pack<'a>(&self, out: &'a mut Packer) -> &'a mut Packer {
        out.number(self.step as u64).byte(self.key.database);
        out.bytes(&self.key.name).number(self.at_ms as u64)
    }

    pub(crate) fn unpack(input: &mut Unpacker<'_>) -> Option<Self> {
        Some(Self {
            step: input.number()?.try_into().ok()?,
            key: Key::new(unpack_database(input)?, input.bytes()?),
            at_ms: input.number()? as i64,
        })
    }
}
