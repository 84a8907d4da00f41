//! The methods that clients send.

use bytes::{Buf, Bytes};
use quipu_broker::api::amqp::{Binding, Declaration, Exchange, Malformed, Table};

use super::Frame;
use crate::error::{Code, Error};

pub(crate) const BASIC: u16 = 60;
pub(crate) const PUBLISH: (u16, u16) = (BASIC, 40);

/// A method with `waits` gets no reply if that is `false`.
pub enum Method {
    StartOk {
        properties: Table,
        mechanism: String,
        response: Bytes,
    },
    TuneOk {
        channel_max: u16,
        frame_max: u32,
        heartbeat: u16,
    },
    Open {
        vhost: String,
    },
    Close,
    CloseOk,
    ChannelOpen,
    ChannelFlow {
        active: bool,
    },
    ChannelClose,
    ChannelCloseOk,
    AccessRequest,
    ExchangeDeclare {
        exchange: Exchange,
        passive: bool,
        waits: bool,
    },
    ExchangeDelete {
        name: String,
        if_unused: bool,
        waits: bool,
    },
    Bind {
        binding: Binding,
        is_added: bool,
        waits: bool,
    },
    QueueDeclare {
        declaration: Declaration,
        passive: bool,
        waits: bool,
    },
    QueuePurge {
        name: String,
        waits: bool,
    },
    QueueDelete {
        name: String,
        if_unused: bool,
        if_empty: bool,
        waits: bool,
    },
    Qos {
        size: u32,
        count: u16,
        global: bool,
    },
    Consume(Consume),
    Cancel {
        tag: String,
        waits: bool,
    },
    CancelOk,
    Publish {
        exchange: String,
        routing_key: Bytes,
        mandatory: bool,
        immediate: bool,
    },
    Get {
        queue: String,
        no_ack: bool,
    },
    Ack {
        tag: u64,
        multiple: bool,
    },
    Reject {
        tag: u64,
        requeue: bool,
    },
    Nack {
        tag: u64,
        multiple: bool,
        requeue: bool,
    },
    Recover {
        requeue: bool,
        waits: bool,
    },
    ConfirmSelect {
        waits: bool,
    },
    TxSelect,
    TxCommit,
    TxRollback,
}

/// The arguments can contain a password.
impl std::fmt::Debug for Method {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Method")
    }
}

#[derive(Debug)]
pub struct Consume {
    pub(crate) queue: String,
    pub(crate) tag: String,
    pub(crate) no_ack: bool,
    pub(crate) exclusive: bool,
    pub(crate) arguments: Table,
    pub(crate) waits: bool,
}

struct Reader(Bytes);

type Read<T> = Result<T, Malformed>;

impl Reader {
    fn bytes(&mut self, count: usize) -> Read<Bytes> {
        (count <= self.0.len())
            .then(|| self.0.split_to(count))
            .ok_or(Malformed::Truncated)
    }

    fn number(&mut self, bytes: usize) -> Read<u64> {
        self.0.try_get_uint(bytes).map_err(|_| Malformed::Truncated)
    }

    fn short(&mut self) -> Read<u16> {
        Ok(self.number(2)? as u16)
    }

    fn bits<const N: usize>(&mut self) -> Read<[bool; N]> {
        let byte = self.number(1)?;
        Ok(std::array::from_fn(|bit| byte >> bit & 1 == 1))
    }

    fn prefixed(&mut self, prefix: usize) -> Read<Bytes> {
        let count = self.number(prefix)?;
        self.bytes(count as usize)
    }

    fn text(&mut self) -> Read<String> {
        String::from_utf8(self.prefixed(1)?.to_vec()).map_err(|_| Malformed::NotText)
    }

    /// Reads the name that follows the unused ticket of most methods.
    fn name(&mut self) -> Read<String> {
        self.short()?;
        self.text()
    }

    /// A declaration outlives its connection. Even an empty slice can keep that one's whole buffer.
    fn table(&mut self) -> Read<Table> {
        Table::parse(Bytes::copy_from_slice(&self.prefixed(4)?))
    }

    fn binding(&mut self, is_to_exchange: bool, is_added: bool) -> Read<Method> {
        let (destination, source, routing_key) = (self.name()?, self.text()?, self.text()?);
        // Only `queue.unbind` lacks the bit.
        let [no_wait] = if is_to_exchange || is_added {
            self.bits()?
        } else {
            [false]
        };
        let arguments = self.table()?.bytes().clone();
        Ok(Method::Bind {
            binding: Binding {
                source,
                destination,
                is_to_exchange,
                routing_key,
                arguments,
            },
            is_added,
            waits: !no_wait,
        })
    }
}

pub(super) fn decode(payload: Bytes) -> Result<Frame, Error> {
    let mut reader = Reader(payload);
    let id = (reader.short()?, reader.short()?);
    let method = match id.0 {
        BASIC => basic(id.1, &mut reader),
        40 | 50 => topology(id, &mut reader),
        _ => control(id, &mut reader),
    };
    let unknown = || {
        Code::NotImplemented.error(format!(
            "method {} of class {} is not one that Quipu serves",
            id.1, id.0
        ))
    };
    let method = method
        .map_err(Error::from)
        .and_then(|it| it.ok_or_else(unknown));
    Ok(Frame::Method(id, method.map_err(|it| it.during(id))?))
}

fn control(id: (u16, u16), from: &mut Reader) -> Read<Option<Method>> {
    Ok(Some(match id {
        (10, 11) => Method::StartOk {
            properties: from.table()?,
            mechanism: from.text()?,
            response: from.prefixed(4)?,
        },
        (10, 31) => Method::TuneOk {
            channel_max: from.short()?,
            frame_max: from.number(4)? as u32,
            heartbeat: from.short()?,
        },
        (10, 40) => Method::Open {
            vhost: from.text()?,
        },
        (10, 50) => Method::Close,
        (10, 51) => Method::CloseOk,
        (20, 10) => Method::ChannelOpen,
        (20, 20) => Method::ChannelFlow {
            active: from.bits()? == [true],
        },
        (20, 40) => Method::ChannelClose,
        (20, 41) => Method::ChannelCloseOk,
        (30, 10) => Method::AccessRequest,
        (85, 10) => Method::ConfirmSelect {
            waits: from.bits()? == [false],
        },
        (90, 10) => Method::TxSelect,
        (90, 20) => Method::TxCommit,
        (90, 30) => Method::TxRollback,
        _ => return Ok(None),
    }))
}

fn topology(id: (u16, u16), from: &mut Reader) -> Read<Option<Method>> {
    Ok(Some(match id {
        (40, 10) => {
            let (name, r#type, [passive, durable, auto_delete, internal, no_wait]) =
                (from.name()?, from.text()?, from.bits()?);
            let arguments = from.table()?.bytes().clone();
            Method::ExchangeDeclare {
                exchange: Exchange {
                    name,
                    r#type,
                    durable,
                    auto_delete,
                    internal,
                    arguments,
                },
                passive,
                waits: !no_wait,
            }
        }
        (40, 20) => {
            let (name, [if_unused, no_wait]) = (from.name()?, from.bits()?);
            Method::ExchangeDelete {
                name,
                if_unused,
                waits: !no_wait,
            }
        }
        (40, 30) => from.binding(true, true)?,
        (40, 40) => from.binding(true, false)?,
        (50, 10) => {
            let (name, [passive, durable, exclusive, auto_delete, no_wait], arguments) =
                (from.name()?, from.bits()?, from.table()?);
            Method::QueueDeclare {
                declaration: Declaration {
                    name,
                    durable,
                    exclusive,
                    auto_delete,
                    arguments,
                    connection: 0,
                },
                passive,
                waits: !no_wait,
            }
        }
        (50, 20) => from.binding(false, true)?,
        (50, 30) => Method::QueuePurge {
            name: from.name()?,
            waits: from.bits()? == [false],
        },
        (50, 40) => {
            let (name, [if_unused, if_empty, no_wait]) = (from.name()?, from.bits()?);
            Method::QueueDelete {
                name,
                if_unused,
                if_empty,
                waits: !no_wait,
            }
        }
        (50, 50) => from.binding(false, false)?,
        _ => return Ok(None),
    }))
}

fn basic(id: u16, from: &mut Reader) -> Read<Option<Method>> {
    Ok(Some(match id {
        10 => Method::Qos {
            size: from.number(4)? as u32,
            count: from.short()?,
            global: from.bits()? == [true],
        },
        20 => {
            let (queue, tag, [_no_local, no_ack, exclusive, no_wait], arguments) =
                (from.name()?, from.text()?, from.bits()?, from.table()?);
            Method::Consume(Consume {
                queue,
                tag,
                no_ack,
                exclusive,
                arguments,
                waits: !no_wait,
            })
        }
        30 => Method::Cancel {
            tag: from.text()?,
            waits: from.bits()? == [false],
        },
        31 => Method::CancelOk,
        40 => {
            let (exchange, routing_key, [mandatory, immediate]) =
                (from.name()?, from.prefixed(1)?, from.bits()?);
            Method::Publish {
                exchange,
                routing_key,
                mandatory,
                immediate,
            }
        }
        70 => Method::Get {
            queue: from.name()?,
            no_ack: from.bits()? == [true],
        },
        80 => Method::Ack {
            tag: from.number(8)?,
            multiple: from.bits()? == [true],
        },
        90 => Method::Reject {
            tag: from.number(8)?,
            requeue: from.bits()? == [true],
        },
        100 | 110 => Method::Recover {
            requeue: from.bits()? == [true],
            waits: id == 110,
        },
        120 => {
            let (tag, [multiple, requeue]) = (from.number(8)?, from.bits()?);
            Method::Nack {
                tag,
                multiple,
                requeue,
            }
        }
        _ => return Ok(None),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_does_not_keep_the_buffer_of_its_connection() {
        for encoded in [&b"\0\0\0\0"[..], b"\0\0\0\x04\x01at\x01"] {
            let buffer = Bytes::from(encoded.to_vec());
            let table = Reader(buffer.clone()).table();
            assert!(table.is_ok() && buffer.is_unique());
        }
    }
}
