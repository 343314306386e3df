//! Random changes to a valid request of each API and version. The node may answer, wait, or refuse the bytes as
//! invalid, but must not fail in any other way.

use std::io::ErrorKind;
use std::time::Duration;

use redrive::Store;
use redrive_server::Server;
use redrive_tests::logs::Rng;
use redrive_tests::scale::scaled;

use crate::harness::config;
use crate::requests::samples;

#[derive(Clone, Copy)]
enum Mutation {
    Truncate,
    InsertByte,
    FlipBit,
    /// Overwrites up to eight bytes with the start of an extreme integer or varint.
    WriteExtreme,
}

fn mutate(rng: &mut Rng, request: &mut Vec<u8>) {
    use Mutation::*;

    const EXTREMES: [&[u8]; 5] =
        [&[0; 4], &[0xff; 8], b"\x7f\xff\xff\xff\xff\xff\xff\xff", b"\x80\0\0\0", b"\xff\xff\xff\xff\x0f"];

    let position = rng.below(request.len() as u64) as usize;
    match rng.pick_weighted(&[(Truncate, 1), (InsertByte, 1), (FlipBit, 3), (WriteExtreme, 3)]) {
        Truncate => request.truncate(position + 1),
        InsertByte => request.insert(position, rng.draw() as u8),
        FlipBit => request[position] ^= 1 << rng.below(8),
        WriteExtreme => {
            let extreme = *rng.pick(&EXTREMES);
            let width = *rng.pick(&[1, 2, 4, 8]);
            for (byte, new) in request[position..].iter_mut().zip(extreme).take(width) {
                *byte = *new;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mutated_requests_are_answered_or_refused() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(config(&dir, &["--max-partitions=8"]), Store::options()).await.unwrap();
    let samples = samples();
    for sample in &samples {
        server.respond(sample.clone()).await.unwrap();
    }

    let mut rng = Rng::new(1);
    let mut answered = 0;
    let mut refused = 0;
    for _ in 0..scaled(4000, 200_000) {
        let mut request = rng.pick(&samples).to_vec();
        for _ in 0..=rng.below(3) {
            mutate(&mut rng, &mut request);
        }

        // The timeout ends long polls.
        match tokio::time::timeout(Duration::from_millis(10), server.respond(request.clone().into())).await {
            Ok(Ok(response)) => {
                // A response repeats the correlation id, which is at the same position in both.
                assert!(response.is_empty() || response[4..8] == request[4..8], "{request:?}");
                answered += 1;
            }
            Ok(Err(error)) => {
                assert_eq!(error.kind(), ErrorKind::InvalidData, "{error}: {request:?}");
                refused += 1;
            }
            Err(_) => {}
        }
    }
    assert!(answered > 300, "{answered} answered");
    assert!(refused > 300, "{refused} refused");

    // Whatever the requests have written, the node shuts down and starts again.
    server.run(async {}).await.unwrap();
    let restarted = Server::start(config(&dir, &[]), Store::options()).await.unwrap();
    restarted.run(async {}).await.unwrap();
}
