//! The hold of a transaction on its streams, as requests and records describe it.

use bytes::Bytes;

use crate::packing::{Packer, Unpacker};

/// The reply to a first step whose hold has ended. The step has not run.
pub const LOST_HOLD: &str =
    "TRYAGAIN the transaction has lost its turn on its streams: send it again";

/// The first byte of a packed call. It differs from that of a request.
const HOLD_CALL: u8 = b'h';

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HoldId {
    pub session: u64,
    pub number: u64,
}

/// A time in which the leader knows all single commands that have a turn. It ends with the leader,
/// and when a silent node loses a turn. Two eras have no order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Era(pub u64);

impl Era {
    pub(crate) fn next(self) -> Self {
        Self(self.0.wrapping_add(1))
    }
}

/// Two holds share a stream if they have the same access, unless that is exclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    /// The transaction reads nothing, and its order among others of this kind does not show.
    Append,
    Exclusive,
    /// Commands outside a transaction. The leader of the stream orders them.
    Single,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    pub id: HoldId,
    pub access: Access,
    pub streams: Vec<Bytes>,
}

/// The steps of a transaction after its first one. The keyspace does not look into them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remainder {
    pub hold: HoldId,
    pub steps: Bytes,
}

/// What a node asks about a hold. Each call may be repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HoldCall {
    Acquire(Hold),
    Renew(HoldId),
    Release(HoldId),
}

impl HoldId {
    pub(crate) fn pack<'a>(&self, out: &'a mut Packer) -> &'a mut Packer {
        out.number(self.session).number(self.number)
    }

    pub(crate) fn unpack(input: &mut Unpacker<'_>) -> Option<Self> {
        Some(Self {
            session: input.number()?,
            number: input.number()?,
        })
    }
}

impl Hold {
    pub(crate) fn pack<'a>(&self, out: &'a mut Packer) -> &'a mut Packer {
        let out = self.id.pack(out).byte(self.access as u8);
        out.list(&self.streams, |stream, out| out.bytes(stream))
    }

    pub(crate) fn unpack(input: &mut Unpacker<'_>) -> Option<Self> {
        let all = [
            Access::Read,
            Access::Append,
            Access::Exclusive,
            Access::Single,
        ];
        Some(Self {
            id: HoldId::unpack(input)?,
            access: *all.get(usize::from(input.byte()?))?,
            streams: input.list(Unpacker::copy)?,
        })
    }
}

impl HoldCall {
    pub fn pack(&self) -> Bytes {
        let mut out = Packer::default();
        out.byte(HOLD_CALL);
        match self {
            Self::Acquire(hold) => hold.pack(out.byte(b'a')),
            Self::Renew(id) => id.pack(out.byte(b'n')),
            Self::Release(id) => id.pack(out.byte(b'r')),
        };
        out.finish()
    }

    /// Returns `None` if the bytes are no such call.
    pub fn unpack(packed: &[u8]) -> Option<Self> {
        let mut input = Unpacker(packed);
        input.byte().filter(|it| *it == HOLD_CALL)?;
        Some(match input.byte()? {
            b'a' => Self::Acquire(Hold::unpack(&mut input)?),
            b'n' => Self::Renew(HoldId::unpack(&mut input)?),
            b'r' => Self::Release(HoldId::unpack(&mut input)?),
            _ => return None,
        })
    }
}
