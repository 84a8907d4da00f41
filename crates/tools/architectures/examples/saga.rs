//! A saga that books a trip, or undoes its steps: see `docs/architectures/saga.md`.
//!
//! ```sh
//! cargo run --example saga
//! ```

mod common;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use anyhow::{Result, ensure};
use quipu_client::{Producer, ProducerConfig, Record};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::common::{
    delivery::work,
    json::{read_all, send},
    launch::{Architecture, Env, topic},
    machine::{self, Machine, Output},
    provider::{Provider, effects},
    trace,
};

/// The key of all topics is the id of the trip.
const EVENTS: &str = "trip.events";
const TIMERS: &str = "trip.timers";
const OUTCOMES: &str = "trip.outcomes";
const FLIGHT: &str = "trip.flight";
const HOTEL: &str = "trip.hotel";
const CARD: &str = "trip.card";

const TRIP_TIMEOUT: Duration = Duration::from_secs(3);
const SLOW_HOTEL: Duration = Duration::from_secs(4);

struct Step {
    role: &'static str,
    queue: &'static str,
    /// The change of the agency's balance: it pays the suppliers, and charges the traveller.
    dollars: i64,
}

const STEPS: [Step; 3] = [
    Step {
        role: "flight",
        queue: FLIGHT,
        dollars: -300,
    },
    Step {
        role: "hotel",
        queue: HOTEL,
        dollars: -200,
    },
    Step {
        role: "card",
        queue: CARD,
        dollars: 500,
    },
];

#[tokio::main]
async fn main() -> Result<()> {
    let topics = [EVENTS, TIMERS, OUTCOMES, FLIGHT, HOTEL, CARD];
    let architecture = Architecture {
        topics: topics.map(topic).into(),
        queues: &[TIMERS, FLIGHT, HOTEL, CARD],
        services: &["orchestrator", "timer", "flight", "hotel", "card"],
        source: "traveller",
        inputs: 4,
    };
    let run = async |role: &str, env: &Env| match role {
        "traveller" => traveller(env).await,
        "orchestrator" => machine::run::<Trips>(&env.client, role, EVENTS).await,
        "timer" => timer(env).await,
        "flight" => participant(env, 0).await,
        "hotel" => participant(env, 1).await,
        "card" => participant(env, 2).await,
        _ => check(env).await,
    };
    architecture.launch(run).await
}

/// The input of the orchestrator, together with the id of a trip. Numbers are indexes of `STEPS`.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Event {
    Requested,
    Booked(usize),
    Refused(usize),
    Cancelled(usize),
    TimedOut,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Command {
    Book(u64),
    Cancel(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Outcome {
    Confirmed,
    Refused,
    TimedOut,
}

#[derive(Clone, Copy)]
enum State {
    Booking(usize),
    Cancelling(usize, Outcome),
    Finished(Outcome),
}

async fn traveller(env: &Env) -> Result<()> {
    let producer = env.client.producer(ProducerConfig::default()).await?;
    env.generate(async |trip| {
        send(&producer, EVENTS, trip, (trip, Event::Requested)).await?;
        trace("traveller", format!("trip {trip}: requested"));
        Ok(())
    })
    .await
}

#[derive(Default)]
struct Trips(BTreeMap<u64, State>);

impl Machine for Trips {
    type Input = (u64, Event);

    fn apply(&mut self, (trip, event): (u64, Event), output: &mut Output) {
        let Some(state) = next_state(self.0.get(&trip).copied(), event) else {
            return;
        };
        self.0.insert(trip, state);
        if event == Event::Requested {
            output.send(TIMERS, trip, trip);
        }
        match state {
            State::Booking(step) => output.send(STEPS[step].queue, trip, Command::Book(trip)),
            State::Cancelling(step, _) => {
                output.send(STEPS[step].queue, trip, Command::Cancel(trip));
            }
            State::Finished(outcome) => {
                output.send(OUTCOMES, trip, (trip, outcome));
                output.note(format!("trip {trip}: {outcome:?}"));
            }
        }
    }
}

/// The rules of the saga. Returns `None` for a repeated or late event, which has no effect.
fn next_state(state: Option<State>, event: Event) -> Option<State> {
    let cancel_before = |step: usize, outcome| match step.checked_sub(1) {
        Some(previous) => State::Cancelling(previous, outcome),
        None => State::Finished(outcome),
    };
    Some(match (state, event) {
        (None, Event::Requested) => State::Booking(0),
        (Some(State::Booking(step)), Event::Booked(it)) if it == step => match step + 1 {
            next if next < STEPS.len() => State::Booking(next),
            _ => State::Finished(Outcome::Confirmed),
        },
        (Some(State::Booking(step)), Event::Refused(it)) if it == step => {
            cancel_before(step, Outcome::Refused)
        }
        // The current step may still succeed, so the saga cancels it too.
        (Some(State::Booking(step)), Event::TimedOut) => State::Cancelling(step, Outcome::TimedOut),
        (Some(State::Cancelling(step, outcome)), Event::Cancelled(it)) if it == step => {
            cancel_before(step, outcome)
        }
        _ => return None,
    })
}

/// Creates the schedule of each deadline. A transaction cannot contain a schedule, but it can
/// contain the message that asks for one.
async fn timer(env: &Env) -> Result<()> {
    let scheduler = env.client.scheduler();
    work(&env.client, TIMERS, move |trip: u64, _attempt| {
        let scheduler = scheduler.clone();
        async move {
            let event = serde_json::to_vec(&(trip, Event::TimedOut))?;
            let record = Record::new(EVENTS).key(trip.to_string()).value(event);
            scheduler.send_after(record, TRIP_TIMEOUT).await?;
            trace("timer", format!("trip {trip}: due in {TRIP_TIMEOUT:?}"));
            Ok(())
        }
    })
    .await
}

/// A line in the books of a participant.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Entry(u64, Action);

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Action {
    Booked,
    Refused,
    Cancelled,
    /// The cancellation came first. The participant refuses the booking when it arrives.
    Blocked,
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "trip {}: {:?}", self.0, self.1)
    }
}

async fn participant(env: &Env, step: usize) -> Result<()> {
    let books = Provider::open(&env.dir, STEPS[step].role)?;
    let producer = env.client.producer(ProducerConfig::default()).await?;
    let handler = move |command, _attempt| execute(step, command, books.clone(), producer.clone());
    work(&env.client, STEPS[step].queue, handler).await
}

async fn execute(
    step: usize,
    command: Command,
    books: Provider<Entry>,
    events: Producer,
) -> Result<()> {
    // Both commands use the trip as their key, so the first one decides if a booking exists.
    let (trip, event) = match command {
        Command::Book(trip) => {
            let action = decide(STEPS[step].role, trip).await;
            match books.request(trip, Entry(trip, action)).await? {
                Entry(_, Action::Booked) => (trip, Event::Booked(step)),
                _ => (trip, Event::Refused(step)),
            }
        }
        Command::Cancel(trip) => {
            let Entry(_, first) = match books.find(trip).await {
                Some(entry) => entry,
                None => books.request(trip, Entry(trip, Action::Blocked)).await?,
            };
            if first == Action::Booked {
                let cancellation = Entry(trip, Action::Cancelled);
                books.request(format!("{trip}/undo"), cancellation).await?;
            }
            (trip, Event::Cancelled(step))
        }
    };
    send(&events, EVENTS, trip, (trip, event)).await
}

/// Simulates a full hotel, a declined card, and a hotel that responds too late.
async fn decide(role: &str, trip: u64) -> Action {
    match (role, trip % 8) {
        ("hotel", 2) | ("card", 3) => Action::Refused,
        ("hotel", 4) => {
            sleep(SLOW_HOTEL).await;
            Action::Booked
        }
        _ => Action::Booked,
    }
}

/// Checks that each participant holds one booking for each confirmed trip, and no other.
async fn check(env: &Env) -> Result<()> {
    let events: Vec<(u64, Event)> = read_all(&env.client, EVENTS).await?;
    let requests = events.iter().filter(|it| it.1 == Event::Requested);
    let requested: BTreeSet<u64> = requests.map(|it| it.0).collect();
    let mut outcomes: Vec<(u64, Outcome)> = read_all(&env.client, OUTCOMES).await?;
    outcomes.sort_by_key(|it| it.0);
    let finished = outcomes.iter().map(|it| &it.0);
    ensure!(finished.eq(&requested), "a trip has no outcome, or several");

    let count = |outcome| outcomes.iter().filter(|it| it.1 == outcome).count();
    let mut report = vec![format!(
        "{} trips: {} confirmed, {} refused, {} timed out",
        requested.len(),
        count(Outcome::Confirmed),
        count(Outcome::Refused),
        count(Outcome::TimedOut)
    )];
    for Step { role, dollars, .. } in STEPS {
        let mut held: BTreeMap<u64, i64> = BTreeMap::new();
        for Entry(trip, action) in effects(&env.dir, role)? {
            *held.entry(trip).or_default() +=
                i64::from(action == Action::Booked) - i64::from(action == Action::Cancelled);
        }
        for (trip, outcome) in &outcomes {
            let bookings = held.get(trip).copied().unwrap_or_default();
            ensure!(
                bookings == i64::from(*outcome == Outcome::Confirmed),
                "trip {trip} is {outcome:?}, but {role} holds {bookings} bookings"
            );
        }
        let bookings: i64 = held.values().sum();
        let balance = bookings * dollars;
        report.push(format!("{role}: {bookings} booked, {balance:+} dollars"));
    }
    report.iter().for_each(|line| trace("check", line));
    Ok(())
}
