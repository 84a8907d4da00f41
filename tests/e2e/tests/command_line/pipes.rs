//! Tests that the commands which finish records finish only what the reader of a pipe has taken.

use std::os::fd::AsFd;

use super::*;

const COMMANDS: [&str; 2] = ["queue receive", "consume --group g"];

/// Creates a queue with the numbers below `count`. Returns the arguments that read it.
fn prepare(broker: &Broker, command: &str, topic: &str, count: usize) -> Result<String> {
    broker.client_ok(&["queue", "create", topic, "--partitions", "1"], b"")?;
    let numbers: String = (0..count).map(|it| format!("{it}\n")).collect();
    broker.client_ok(&["produce", topic], numbers.as_bytes())?;
    Ok(format!("{command} {topic} --format raw"))
}

fn numbers(text: &str) -> Result<Vec<usize>> {
    let mut numbers = text
        .lines()
        .map(str::parse)
        .collect::<Result<Vec<_>, _>>()?;
    numbers.sort_unstable();
    Ok(numbers)
}

fn in_shell(broker: &Broker, arguments: &str, reader: &str) -> Result<String> {
    let mut shell = Command::new("sh");
    let line = format!("\"$0\" {arguments} | {reader}");
    shell.args(["-c", &line]).arg(quipu());
    let output = quipu_tests::run(shell.env("QUIPU_BROKER", broker.grpc()), b"")?;
    Ok(String::from_utf8(output.stdout)?)
}

fn spawn_until_it_prints(broker: &Broker, arguments: &str) -> Result<Child> {
    use rustix::event::{PollFd, PollFlags, poll};
    let child = spawn(broker, &Vec::from_iter(arguments.split(' ')))?;
    let output = child.stdout.as_ref().context("stdout")?.as_fd();
    poll(&mut [PollFd::new(&output, PollFlags::IN)], None)?;
    Ok(child)
}

#[test]
fn records_that_a_reader_has_not_used_come_again() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    for (number, command) in COMMANDS.into_iter().enumerate() {
        let arguments = prepare(&broker, command, &format!("t{number}"), 200)?;
        let mut failing = spawn_until_it_prints(&broker, &arguments)?;
        drop(failing.stdout.take());
        failing.wait()?;

        let mut interrupted = spawn_until_it_prints(&broker, &arguments)?;
        send(SIGTERM, &interrupted)?;
        assert_eq!(interrupted.wait()?.signal(), Some(SIGTERM));

        let mut used = String::new();
        for (reader, count) in [
            ("head -1", 1),
            ("head -5", 5),
            ("(read job; echo $job)", 1),
            ("cat", 193),
        ] {
            let printed = in_shell(&broker, &arguments, reader)?;
            assert_eq!(printed.lines().count(), count, "{command} | {reader}");
            used += &printed;
        }
        assert_eq!(numbers(&used)?, Vec::from_iter(0..200), "{command}");
    }
    Ok(())
}

#[test]
fn reader_that_ends_after_many_records_loses_none_and_repeats_few() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    for (number, command) in COMMANDS.into_iter().enumerate() {
        let arguments = prepare(&broker, command, &format!("t{number}"), 5000)?;
        let first = in_shell(&broker, &arguments, "head -4321")?;
        let mut used = numbers(&(first + &in_shell(&broker, &arguments, "cat")?))?;
        assert!(used.len() < 5005, "{command}: {}", used.len());
        used.dedup();
        assert_eq!(used, Vec::from_iter(0..5000), "{command}");
    }
    Ok(())
}

#[test]
fn heading_takes_no_record_with_it() -> Result<()> {
    let dir = scratch()?;
    let broker = Launch::dev(&dir.path().join("data")).start()?;
    let arguments = prepare(&broker, COMMANDS[1], "t", 3)?;
    in_shell(&broker, &arguments.replace("raw", "csv"), "head -1")?;
    assert_eq!(in_shell(&broker, &arguments, "cat")?, "0\n1\n2\n");
    Ok(())
}
