//! An order pipeline with inventory, payment and shipping: see `docs/architectures/orders.md`.
//!
//! ```sh
//! cargo run --example orders
//! ```

mod common;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use anyhow::{Result, bail, ensure};
use quipu_client::{Producer, ProducerConfig};
use serde::{Deserialize, Serialize};

use crate::common::{
    delivery::{serve_webhook, work},
    json::{read_all, send},
    launch::{Architecture, Env, topic},
    machine::{self, Machine, Output},
    provider::{Provider, effects},
    trace,
};

/// The key is the product, so one machine sees everything that changes its stock.
const EVENTS: &str = "shop.events";
const CHARGES: &str = "shop.charges";
const SHIPMENTS: &str = "shop.shipments";
const OUTCOMES: &str = "shop.outcomes";

#[tokio::main]
async fn main() -> Result<()> {
    let architecture = Architecture {
        topics: [EVENTS, CHARGES, SHIPMENTS, OUTCOMES].map(topic).into(),
        queues: &[CHARGES, SHIPMENTS],
        services: &["inventory", "payment", "warehouse"],
        source: "shop",
        inputs: 7,
    };
    let run = async |role: &str, env: &Env| match role {
        "shop" => shop(env).await,
        "inventory" => machine::run::<Inventory>(&env.client, role, EVENTS).await,
        "payment" => payment(env).await,
        "warehouse" => warehouse(env).await,
        _ => check(env).await,
    };
    architecture.launch(run).await
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Product {
    Loom,
    Yarn,
}

impl Product {
    fn opening_stock(self) -> u64 {
        match self {
            Self::Loom => 3,
            Self::Yarn => 100_000,
        }
    }

    fn dollars(self) -> u64 {
        match self {
            Self::Loom => 250,
            Self::Yarn => 4,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Order {
    id: u64,
    product: Product,
    quantity: u32,
}

impl Order {
    fn key(self) -> String {
        format!("{:?}", self.product)
    }

    fn dollars(self) -> u64 {
        self.product.dollars() * u64::from(self.quantity)
    }
}

#[derive(Serialize, Deserialize)]
enum Event {
    Placed(Order),
    Paid(u64),
    Declined(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Outcome {
    Confirmed,
    Declined,
    SoldOut,
}

async fn shop(env: &Env) -> Result<()> {
    let producer = env.client.producer(ProducerConfig::default()).await?;
    env.generate(async |id| {
        let (product, quantity) = match id % 3 {
            1 => (Product::Loom, 2),
            2 => (Product::Yarn, 5),
            _ => (Product::Yarn, 12),
        };
        let order = Order {
            id,
            product,
            quantity,
        };
        send(&producer, EVENTS, order.key(), Event::Placed(order)).await?;
        trace("shop", format!("order {id}: {quantity} x {product:?}"));
        Ok(())
    })
    .await
}

#[derive(Default)]
struct Inventory {
    /// The units that are reserved or sold.
    taken: BTreeMap<Product, u64>,
    /// The orders that hold units and wait for their payment.
    reserved: BTreeMap<u64, Order>,
    seen: BTreeSet<u64>,
}

impl Machine for Inventory {
    type Input = Event;

    fn apply(&mut self, event: Event, output: &mut Output) {
        match event {
            Event::Placed(order) => self.reserve(order, output),
            Event::Paid(id) => self.settle(id, Outcome::Confirmed, output),
            Event::Declined(id) => self.settle(id, Outcome::Declined, output),
        }
    }
}

impl Inventory {
    fn reserve(&mut self, order: Order, output: &mut Output) {
        // A shop that has crashed may place an order again.
        if !self.seen.insert(order.id) {
            return;
        }
        let taken = self.taken.entry(order.product).or_default();
        if *taken + u64::from(order.quantity) > order.product.opening_stock() {
            return finish(order, Outcome::SoldOut, output);
        }
        *taken += u64::from(order.quantity);
        self.reserved.insert(order.id, order);
        output.send(CHARGES, order.id, order);
        let left = order.product.opening_stock() - *taken;
        output.note(format!("order {}: reserved, {left} left", order.id));
    }

    fn settle(&mut self, id: u64, outcome: Outcome, output: &mut Output) {
        // The payment worker reports at least once. Only the first report finds the reservation.
        let Some(order) = self.reserved.remove(&id) else {
            return;
        };
        if outcome == Outcome::Confirmed {
            output.send(SHIPMENTS, id, Shipment(order));
        } else {
            *self.taken.entry(order.product).or_default() -= u64::from(order.quantity);
        }
        finish(order, outcome, output);
    }
}

fn finish(order: Order, outcome: Outcome, output: &mut Output) {
    output.send(OUTCOMES, order.id, (order, outcome));
    output.note(format!("order {}: {outcome:?}", order.id));
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Charge {
    Paid(Order),
    Declined(Order),
}

impl fmt::Display for Charge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Paid(order) => write!(f, "order {}: charged ${}", order.id, order.dollars()),
            Self::Declined(order) => write!(f, "order {}: the card is declined", order.id),
        }
    }
}

async fn payment(env: &Env) -> Result<()> {
    let bank = Provider::open(&env.dir, "payment")?;
    let producer = env.client.producer(ProducerConfig::default()).await?;
    let handler = move |order, attempt| charge(order, attempt, bank.clone(), producer.clone());
    work(&env.client, CHARGES, handler).await
}

async fn charge(
    order: Order,
    attempt: u32,
    bank: Provider<Charge>,
    events: Producer,
) -> Result<()> {
    let id = order.id;
    let charge = match id % 7 {
        2 if attempt == 1 => {
            trace("payment", format!("order {id}: the bank is busy, retrying"));
            bail!("the bank is busy");
        }
        3 => Charge::Declined(order),
        _ => Charge::Paid(order),
    };
    // The id of the order is the idempotency key, so a repeated delivery charges nothing.
    let event = match bank.request(id, charge).await? {
        Charge::Paid(_) => Event::Paid(id),
        Charge::Declined(_) => Event::Declined(id),
    };
    // The worker accepts the message only after this record is durable.
    send(&events, EVENTS, order.key(), event).await
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Shipment(Order);

impl fmt::Display for Shipment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "order {}: shipped", self.0.id)
    }
}

async fn warehouse(env: &Env) -> Result<()> {
    let carrier = Provider::open(&env.dir, "warehouse")?;
    serve_webhook(&env.client, SHIPMENTS, move |shipment: Shipment| {
        let carrier = carrier.clone();
        async move { carrier.request(shipment.0.id, shipment).await.map(drop) }
    })
    .await
}

/// Compares the orders in the log with the records of the bank and of the warehouse.
async fn check(env: &Env) -> Result<()> {
    let events = read_all(&env.client, EVENTS).await?.into_iter();
    let placed = events.filter_map(|event| match event {
        Event::Placed(order) => Some(order),
        _ => None,
    });
    let placed: BTreeSet<Order> = placed.collect();
    let mut outcomes: Vec<(Order, Outcome)> = read_all(&env.client, OUTCOMES).await?;
    outcomes.sort_by_key(|(order, _)| order.id);
    let finished = outcomes.iter().map(|(order, _)| order);
    ensure!(finished.eq(&placed), "an order has no outcome, or several");

    let with = |outcome| -> Vec<Order> {
        let matching = outcomes.iter().filter(|it| it.1 == outcome);
        matching.map(|it| it.0).collect()
    };
    let confirmed = with(Outcome::Confirmed);
    let charges = effects(&env.dir, "payment")?.into_iter();
    let paid = charges.filter_map(|charge| match charge {
        Charge::Paid(order) => Some(order),
        Charge::Declined(_) => None,
    });
    let mut paid: Vec<Order> = paid.collect();
    let mut shipped: Vec<Order> = effects(&env.dir, "warehouse")?;
    paid.sort();
    shipped.sort();
    ensure!(paid == confirmed, "charges and confirmed orders differ");
    ensure!(shipped == confirmed, "parcels and confirmed orders differ");

    let mut report = vec![format!(
        "{} orders: {} confirmed, {} declined, {} sold out",
        placed.len(),
        confirmed.len(),
        with(Outcome::Declined).len(),
        with(Outcome::SoldOut).len()
    )];
    for product in [Product::Loom, Product::Yarn] {
        let sold = shipped.iter().filter(|order| order.product == product);
        let units: u64 = sold.map(|order| u64::from(order.quantity)).sum();
        let charged = paid.iter().filter(|order| order.product == product);
        let dollars: u64 = charged.map(|order| order.dollars()).sum();
        let stock = product.opening_stock();
        ensure!(units <= stock, "{units} of {stock} x {product:?} shipped");
        report.push(format!(
            "{product:?}: {units} of {stock} shipped, ${dollars} charged"
        ));
    }
    report.iter().for_each(|line| trace("check", line));
    Ok(())
}
