//! What a partition remembers of its producers.

mod cases;
mod corpus;
mod random;
mod steps;
