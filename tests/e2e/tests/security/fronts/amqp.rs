//! Each method of AMQP that names an exchange or a queue, with the rights of `docs/amqp.md`.

use std::io::{Read, Write};

use anyhow::{Result, ensure};

use super::{ADMIN, Front, Row, USER};

const CHANNEL_CLOSE: [u8; 4] = [0, 20, 0, 40];
const CHANNEL_CLOSE_OK: [u8; 4] = [0, 20, 0, 41];
const NO_TABLE: [u8; 4] = [0; 4];
const BODY: &[u8] = b"the body";

/// The type and the payload.
type Frame = (u8, Vec<u8>);

fn text(text: &str) -> Vec<u8> {
    [&[text.len() as u8], text.as_bytes()].concat()
}

fn frame((class, method): (u8, u8), arguments: &[&[u8]]) -> Frame {
    (
        1,
        [&[0, class, 0, method], &arguments.concat()[..]].concat(),
    )
}

/// Most methods have a reserved number, then names, and then flags and a table.
fn method(id: (u8, u8), names: &[&str], rest: &[u8]) -> Vec<Frame> {
    let names: Vec<_> = names.iter().flat_map(|it| text(it)).collect();
    vec![frame(id, &[&[0, 0], &names, rest])]
}

fn with_table(id: (u8, u8), names: &[&str], flags: u8) -> Vec<Frame> {
    method(id, names, &[&[flags][..], &NO_TABLE].concat())
}

fn publish(exchange: &str, key: &str) -> Vec<Frame> {
    let header = [
        &[0, 60, 0, 0][..],
        &(BODY.len() as u64).to_be_bytes(),
        &[0, 0],
    ]
    .concat();
    let mut frames = method((60, 40), &[exchange, key], &[0]);
    frames.extend([(2, header), (3, BODY.into())]);
    frames
}

struct Connection<S> {
    stream: S,
    last_channel: u16,
}

impl<S: Read + Write> Connection<S> {
    fn open(stream: S, password: &str) -> Result<Self> {
        let mut this = Self {
            stream,
            last_channel: 0,
        };
        this.stream.write_all(b"AMQP\0\0\x09\x01")?;
        let login = format!("\0{USER}\0{password}");
        let length = (login.len() as u32).to_be_bytes();
        let start_ok = [
            &NO_TABLE[..],
            &text("PLAIN"),
            &length,
            login.as_bytes(),
            &text("en_US"),
        ];
        this.receive()?;
        this.send(0, frame((10, 11), &start_ok))?;
        let (_, tune) = this.receive()?;
        // The client takes the limits of the server, without heartbeats.
        this.send(0, frame((10, 31), &[&tune[4..10], &[0, 0]]))?;
        this.send(0, frame((10, 40), &[&text("/"), &[0, 0]]))?;
        ensure!(
            this.receive()?.1.starts_with(&[0, 10, 0, 41]),
            "the connection is refused"
        );
        Ok(this)
    }

    fn send(&mut self, channel: u16, (kind, payload): Frame) -> Result<()> {
        let length = (payload.len() as u32).to_be_bytes();
        let frame = [
            &[kind][..],
            &channel.to_be_bytes(),
            &length,
            &payload,
            &[0xce],
        ];
        Ok(self.stream.write_all(&frame.concat())?)
    }

    /// Returns the channel and the payload of the next frame.
    fn receive(&mut self) -> Result<(u16, Vec<u8>)> {
        let mut head = [0; 7];
        self.stream.read_exact(&mut head)?;
        let mut payload = vec![0; u32::from_be_bytes(head[3..].try_into()?) as usize + 1];
        self.stream.read_exact(&mut payload)?;
        payload.pop();
        Ok((u16::from_be_bytes([head[1], head[2]]), payload))
    }

    /// Sends frames on a new channel. Returns the code with which it closes, and the other replies.
    fn request(&mut self, frames: &[Frame]) -> Result<(u16, Vec<Vec<u8>>)> {
        self.last_channel += 1;
        let (channel, mut code, mut replies) = (self.last_channel, 200, Vec::new());
        let close = frame((20, 40), &[&[0, 200, 0], &[0; 4]]);
        for frame in [&[frame((20, 10), &[&[0]])], frames, &[close]].concat() {
            self.send(channel, frame)?;
        }
        loop {
            let (number, payload) = self.receive()?;
            ensure!(
                number == channel,
                "channel {number} has the frame {}",
                payload.escape_ascii()
            );
            if payload == CHANNEL_CLOSE_OK {
                return Ok((code, replies));
            } else if let Some(reason) = payload.strip_prefix(&CHANNEL_CLOSE) {
                code = u16::from_be_bytes([reason[0], reason[1]]);
            }
            replies.push(payload);
        }
    }
}

/// Each row leaves the state that the next ones need.
fn rows() -> Vec<Row<Vec<Vec<Frame>>>> {
    const READ_SOURCE: &str = "--read --topic exchange:e";
    const WRITE: &str = "--write --topic q";
    let (passive, durable) = (1, 2);
    let exchange = |name, flags| with_table((40, 10), &[name, "direct"], flags);
    let queue = |flags| with_table((50, 10), &["q"], flags);
    vec![
        (
            &["--create --topic exchange:*"],
            vec![exchange("e", 0), exchange("f", 0)],
        ),
        (
            &["--describe --topic exchange:e"],
            vec![exchange("e", 0), exchange("e", passive)],
        ),
        (
            &[
                "--create --topic q",
                "--read --topic q",
                "--alter-configs --group q",
            ],
            vec![queue(durable)],
        ),
        (
            &["--describe --topic q"],
            vec![queue(durable), queue(passive)],
        ),
        (
            &[READ_SOURCE, WRITE],
            vec![
                with_table((50, 20), &["q", "e", "k"], 0),
                method((50, 50), &["q", "e", "k"], &NO_TABLE),
            ],
        ),
        (
            &[READ_SOURCE, "--write --topic exchange:f"],
            vec![
                with_table((40, 30), &["f", "e", "k"], 0),
                with_table((40, 40), &["f", "e", "k"], 0),
            ],
        ),
        (&["--write --topic exchange:e"], vec![publish("e", "k")]),
        (&[WRITE], vec![publish("", "q")]),
        (
            &["--read --topic q", "--read --group q"],
            vec![
                method((60, 70), &["q"], &[0]),
                with_table((60, 20), &["q", "tag"], 0),
                method((50, 30), &["q"], &[0]),
            ],
        ),
        (
            &["--delete --topic q", "--delete --group q"],
            vec![method((50, 40), &["q"], &[0])],
        ),
        (
            &["--delete --topic exchange:e"],
            vec![method((40, 20), &["e"], &[0])],
        ),
    ]
}

#[test]
fn each_method_needs_exactly_its_rights() -> Result<()> {
    let mut front = Front::start("--amqp-listen")?;
    let mut connection = Connection::open(front.connect()?, &front.password)?;
    let mut has_received = false;
    for (rights, requests) in rows() {
        front.try_rights(rights, |is_allowed| {
            requests.iter().try_for_each(|frames| {
                let (code, replies) = connection.request(frames)?;
                has_received |= replies.iter().any(|it| it == BODY);
                let expected = if is_allowed { 200 } else { 403 };
                let (request, last) = (
                    &frames[0].1[..4],
                    replies.last().map(|it| it.escape_ascii().to_string()),
                );
                ensure!(code == expected, "{request:?} gets {code}: {last:?}");
                Ok(())
            })
        })?;
    }
    assert!(has_received);
    Ok(())
}

#[test]
fn an_acl_with_the_name_of_a_queue_applies_to_it() -> Result<()> {
    let mut front = Front::start("--amqp-listen")?;
    front.grant_only(vec!["--all --topic pay:* --group pay:*"])?;
    let mut connection = Connection::open(front.connect()?, &front.password)?;
    let (durable, exclusive) = (2, 4);
    for (queue, flags) in [("pay:slips", durable), ("pay:own", exclusive)] {
        let get = method((60, 70), &[queue], &[0]);
        for frames in [with_table((50, 10), &[queue], flags), publish("", queue)] {
            assert_eq!(connection.request(&frames)?.0, 200, "{queue}");
        }
        for kind in ["topic", "group"] {
            let acl = |verb: &str| format!("acl {verb} {USER} --read --{kind} {queue}");
            assert_eq!(connection.request(&get)?.0, 200, "{queue}");
            front.site.run(ADMIN, &acl("check"))?;
            front.site.run(ADMIN, &acl("deny"))?;
            assert_eq!(connection.request(&get)?.0, 403, "{kind} {queue}");
            front
                .site
                .refused(ADMIN, &acl("check"), "would be refused")?;
            front.site.run(ADMIN, &acl("remove --deny"))?;
        }
    }
    let other = with_table((50, 10), &["pay slips"], durable);
    assert_eq!(connection.request(&other)?.0, 403);
    Ok(())
}
