//! Bounded decoding of Kafka protocol messages.
