//! The bytes that a client sends to authenticate and then to list the topics or the metrics.

use crate::{
    credentials::{EXCHANGES, varied},
    kafka::random_frame,
    mutate::Random,
};

fn sized(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

fn kafka_request(key: u8, version: u8, body: &[u8]) -> Vec<u8> {
    sized(&[&[0, key, 0, version, 0, 0, 0, 7, 0, 0], body].concat())
}

/// Returns ApiVersions, a SASL exchange and Metadata. After version 0 of the handshake, the
/// messages have no header.
pub(crate) fn kafka(mechanism: &str, handshake: u8, messages: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let name = [&[0, mechanism.len() as u8], mechanism.as_bytes()].concat();
    let mut frames = vec![
        kafka_request(18, 0, &[]),
        kafka_request(17, handshake, &name),
    ];
    frames.extend(messages.iter().map(|message| match handshake {
        0 => sized(message),
        _ => kafka_request(36, 1, &sized(message)),
    }));
    frames.push(kafka_request(3, 1, &[0xff; 4]));
    frames
}

/// Returns a conversation with wrong secrets, in which requests can be missing or out of order.
pub(crate) fn random_kafka(random: &mut Random) -> Vec<u8> {
    let (mechanism, messages) = random.pick(&EXCHANGES);
    let messages = messages.map(|message| varied(message, random));
    let mut frames = kafka(mechanism, random.pick(&[0, 1, 1]), &messages);
    for _ in 0..random.below(3) {
        let at = random.below(frames.len());
        match random.below(3) {
            0 => drop(frames.remove(at)),
            1 => frames.insert(at, frames[random.below(frames.len())].clone()),
            _ => frames.insert(at, sized(&random_frame(random))),
        }
    }
    frames.concat()
}

pub(crate) fn http(authorization: &[u8]) -> Vec<u8> {
    let head = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nAuthorization: ";
    [head, authorization, b"\r\n\r\n"].concat()
}

pub(crate) fn grpc(authorization: &[u8]) -> Vec<u8> {
    let fields: [(&str, &[u8]); 6] = [
        (":method", b"POST"),
        (":scheme", b"https"),
        (":authority", b"localhost"),
        (":path", b"/quipu.v1.Admin/ListTopics"),
        ("content-type", b"application/grpc"),
        // HPACK needs more than one byte for a greater length.
        (
            "authorization",
            &authorization[..authorization.len().min(126)],
        ),
    ];
    let headers = fields.map(|(name, value)| {
        [
            &[0, name.len() as u8],
            name.as_bytes(),
            &[value.len() as u8],
            value,
        ]
        .concat()
    });
    let frame = |kind, flags, stream, payload: &[u8]| {
        [
            &(payload.len() as u32).to_be_bytes()[1..],
            &[kind, flags, 0, 0, 0, stream],
            payload,
        ]
        .concat()
    };
    // The preface, SETTINGS, complete HEADERS, and the last DATA with an empty message.
    [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(4, 0, 0, &[]),
        frame(1, 4, 1, &headers.concat()),
        frame(0, 1, 1, &[0; 5]),
    ]
    .concat()
}
