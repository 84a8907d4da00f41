//! Sends a record over TLS as the user `billing`. It needs `Write` on the topic `orders`.
//!
//! The example reads `ca.crt` and the file `password` from the current directory.
//! `docs/security.md` shows how to create the certificates, the user and the ACL.
//!
//! ```sh
//! cargo run -p quipu-client --example secure
//! ```

use quipu_client::{Client, ClientConfig, Credentials, ProducerConfig, Record, TlsConfig};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let password = tokio::fs::read_to_string("password").await?;
    let config = ClientConfig {
        tls: Some(TlsConfig::from_dir(".")),
        // A client needs no credentials if the directory contains its certificate.
        credentials: Some(Credentials::password("billing", password.trim_end())),
        ..ClientConfig::new("localhost:9093")
    };
    let client = Client::connect(config).await?;
    let producer = client.producer(ProducerConfig::default()).await?;
    let stored = producer
        .send(Record::new("orders").value("2 apples"))
        .await?;
    println!("partition {}, offset {:?}", stored.partition, stored.offset);
    Ok(())
}
