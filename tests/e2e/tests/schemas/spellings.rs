//! Schemas as the serializers and the registries of an existing system have written them.

use anyhow::Result;
use quipu_tests::{Launch, scratch};
use serde_json::{Value, json};

use super::rest::{Rest, record, referring};

#[test]
fn a_generated_class_finds_its_version_and_a_lax_subject_evolves() -> Result<()> {
    let (dir, rest) = (scratch()?, Rest::new());
    let broker = rest.serve(Launch::dev(&dir.path().join("data"))).start()?;
    rest.register("Price", &record("Price", "int"));
    let id = rest.register("orders", &referring("Order", "Price"));
    let resolved = rest.ask("GET /subjects/orders/versions/1?format=resolved");
    let written_out = json!({"schema": resolved["schema"]});
    assert_eq!(rest.call("POST /subjects/orders", &written_out)["id"], id);
    assert_eq!(rest.register("orders", &written_out), id);
    assert_eq!(rest.ask("GET /subjects/orders/versions"), json!([1]));
    assert_ne!(rest.register("others", &written_out), id);

    let lax = |field| record("pg-prod.Value", field);
    rest.refuses("POST /subjects/orders/versions", &lax("int"), 42201);
    rest.refuses("POST /subjects/lax/versions", &lax("int"), 42201);
    let configure = |it: &str| broker.client_ok(&["cluster", "config", "--set", it], b"");
    configure("schema.validate.new.schemas=false")?;
    rest.register("lax", &lax("int"));
    configure("schema.validate.new.schemas=true")?;
    let check = rest.call("POST /compatibility/subjects/lax/versions", &lax("long"));
    assert_eq!(check["is_compatible"], Value::Bool(true), "{check}");
    rest.register("lax", &lax("long"));
    rest.refuses("POST /subjects/new/versions", &lax("long"), 42201);
    Ok(())
}
