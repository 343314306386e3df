//! What is asked of batches before they are appended.

mod appends;
mod cases;
mod follower;
mod random;
mod vectors;
