//! An HTTP endpoint that receives the records of a push subscription and verifies their signatures.
//!
//! ```sh
//! quipu push create orders --url http://127.0.0.1:8080/orders    # prints the secret
//! WEBHOOK_SECRET=whsec_... cargo run -p quipu-client --example webhook
//! echo '2 apples' | quipu produce orders
//! ```

use std::{env, error::Error};

use axum::{
    Router,
    body::Bytes,
    extract::State,
    http::{HeaderMap, StatusCode},
    routing::post,
};
use quipu_client::WebhookSecret;
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let secret = env::var("WEBHOOK_SECRET").map_err(|_| "set WEBHOOK_SECRET to the secret")?;
    let secret: WebhookSecret = secret.parse()?;
    let routes = Router::new().route("/orders", post(receive));
    let listener = TcpListener::bind("127.0.0.1:8080").await?;
    Ok(axum::serve(listener, routes.with_state(secret)).await?)
}

async fn receive(
    State(secret): State<WebhookSecret>,
    headers: HeaderMap,
    body: Bytes,
) -> StatusCode {
    match secret.verify(&headers, &body) {
        // A record can arrive more than once. Store the id with its effects to skip duplicates.
        Ok(id) => {
            println!("{id}: {}", String::from_utf8_lossy(&body));
            StatusCode::NO_CONTENT
        }
        // The broker retries after any status other than 2xx.
        Err(error) => {
            eprintln!("refused a request: {error}");
            StatusCode::UNAUTHORIZED
        }
    }
}
