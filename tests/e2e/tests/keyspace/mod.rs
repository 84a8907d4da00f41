//! The keyspace of Redis clients, on real connections.

mod failover;
mod front;
mod options;
mod replies;
mod transactions;

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use crate::roles::fronts::eventually;

/// A connection that shows each reply as one line, such as `[+OK :1 value nil]`.
struct Wire(BufReader<TcpStream>);

impl Wire {
    fn open(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(120)))
            .unwrap();
        stream.set_nodelay(true).unwrap();
        Self(BufReader::new(stream))
    }

    /// Sends commands that are separated by `; ` as one pipeline.
    fn send(&mut self, commands: &str) {
        let lines = commands.replace("; ", "\r\n") + "\r\n";
        self.0.get_mut().write_all(lines.as_bytes()).unwrap();
    }

    fn read(&mut self) -> String {
        let mut line = String::new();
        assert!(
            self.0.read_line(&mut line).unwrap() > 0,
            "the connection has ended"
        );
        match line.trim_end().split_at(1) {
            ("$" | "*", "-1") => "nil".to_owned(),
            ("$", length) => {
                let mut bytes = vec![0; length.parse::<usize>().unwrap() + 2];
                self.0.read_exact(&mut bytes).unwrap();
                String::from_utf8_lossy(&bytes).trim_end().to_owned()
            }
            (mark @ ("*" | ">" | "%"), count) => {
                let count = count.parse::<usize>().unwrap() * if mark == "%" { 2 } else { 1 };
                let items = Vec::from_iter((0..count).map(|_| self.read()));
                format!("{}[{}]", mark.trim_start_matches('*'), items.join(" "))
            }
            _ => line.trim_end().to_owned(),
        }
    }

    /// Returns the replies to a pipeline, without `+QUEUED`.
    fn call(&mut self, commands: &str) -> String {
        self.send(commands);
        let replies = commands.split("; ").map(|_| self.read());
        Vec::from_iter(replies.filter(|it| it != "+QUEUED")).join("; ")
    }

    #[track_caller]
    fn expect(&mut self, commands: &str, replies: &str) {
        assert_eq!(self.call(commands), replies, "{commands}");
    }

    #[track_caller]
    fn expect_part(&mut self, commands: &str, part: &str) {
        let replies = self.call(commands);
        assert!(replies.contains(part), "{commands} gets {replies}");
    }

    fn wait_for(&mut self, commands: &str, part: &str) {
        eventually(part, || self.call(commands).contains(part));
    }
}
