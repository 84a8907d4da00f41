//! The reference architectures are the examples of this package: see `docs/architectures/`.
