//! The options for the REST catalog of an Iceberg table.

use std::path::PathBuf;

use clap::Args;

const HEADING: &str = "Catalog options";

#[derive(Clone, Debug, Args)]
pub struct CatalogArgs {
    /// Write an Iceberg table of this REST catalog. --out then only places a new table
    #[arg(id = "catalog", long = "catalog", value_name = "URL", requires = "table_name", help_heading = HEADING)]
    pub url: Option<String>,
    /// The table, which is created if it does not exist
    #[arg(long, value_name = "NAMESPACE.NAME", group = "table_name", requires = "catalog", help_heading = HEADING)]
    pub table: Option<String>,
    /// The namespace in which each topic has a table with its name, in lower case and with _ for
    /// each dot or hyphen
    #[arg(long, value_name = "NAME", group = "table_name", requires = "catalog", help_heading = HEADING)]
    pub namespace: Option<String>,
    /// The warehouse, if the catalog has several
    #[arg(long, value_name = "NAME", requires = "catalog", help_heading = HEADING)]
    pub warehouse: Option<String>,
    /// A header for each request to the catalog. NAME: alone removes one. Can be repeated
    #[arg(long, value_name = "NAME:VALUE", requires = "catalog", help_heading = HEADING)]
    pub catalog_header: Vec<String>,
    /// A file with a bearer token. It is read for each request
    #[arg(long, value_name = "FILE", group = "catalog_login", requires = "catalog", help_heading = HEADING)]
    pub catalog_token_file: Option<PathBuf>,
    /// A file with CLIENT_ID:SECRET for OAuth
    #[arg(long, value_name = "FILE", group = "catalog_login", requires = "catalog", help_heading = HEADING)]
    pub catalog_credential_file: Option<PathBuf>,
    /// The endpoint for OAuth tokens [default: that of the catalog]
    #[arg(long, value_name = "URL", requires = "catalog_credential_file", help_heading = HEADING)]
    pub catalog_oauth_url: Option<String>,
    /// The scope of OAuth tokens
    #[arg(long, value_name = "SCOPE", default_value = "catalog", requires = "catalog_credential_file", help_heading = HEADING)]
    pub catalog_scope: String,
    /// Sign requests for this service of AWS, such as glue or s3tables, in AWS_REGION
    #[arg(long, value_name = "SERVICE", group = "catalog_login", requires = "catalog", help_heading = HEADING)]
    pub catalog_sigv4: Option<String>,
}
