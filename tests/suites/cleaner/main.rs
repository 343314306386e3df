//! The log cleaner.

#![deny(unsafe_code)]

mod cases;
mod choice;
mod corpus;
mod crashes;
mod faults;
mod follow;
mod known;
mod loaded;
mod logs;
mod meanwhile;
mod place;
mod random;
mod segments;
mod world;
