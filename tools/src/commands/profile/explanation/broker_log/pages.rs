//! Detects an export from a log service that has only some pages of its search result. With lines missing, the loads
//! would seem shorter than they were.

/// What the responses of a log service say about their own size, summed over all files.
#[derive(Default)]
pub(super) struct Pages {
    /// The largest number of matches that Elasticsearch or CloudWatch Logs Insights reports.
    matches: u64,
    /// Whether Elasticsearch has stopped counting at `matches`.
    has_more_matches: bool,
    /// The number of hits in Elasticsearch's largest response, and in its smallest.
    hits_max: u64,
    hits_min: Option<u64>,
    /// Whether Grafana says that its download has reached the line limit.
    has_reached_limit: bool,
    /// The number of results in their responses.
    results: u64,
    /// The number of responses of CloudWatch, Google Cloud Logging or Elasticsearch's SQL that list events.
    event_lists: u64,
    /// The number of responses that point to a further page. In a complete export, the last response does not.
    next_tokens: u64,
    /// The name of the field that does so.
    token_name: String,
    /// The last response of GetLogEvents in the current file.
    stream_page: StreamPage,
    /// Whether a file of GetLogEvents' responses ends before its stream does.
    lacks_stream_end: bool,
    /// Whether Elasticsearch says that its search has timed out, or failed on a shard.
    has_failed_search: bool,
    /// Whether a field `status` has a value that Logs Insights gives a query that is not complete.
    has_unfinished_status: bool,
    /// Whether there is a list of `results`, as in Logs Insights. Without one, `status` may mean something else.
    has_query_results: bool,
}

/// A response of CloudWatch's GetLogEvents. Each has a token for either direction, even if no more events follow. The
/// end of a stream is an empty page that repeats a token of the page before it.
#[derive(Default)]
struct StreamPage {
    forward: StreamToken,
    backward: StreamToken,
    is_empty: bool,
}

#[derive(Default)]
struct StreamToken {
    text: String,
    is_repeated: bool,
}

impl StreamToken {
    fn set(&mut self, text: &str) {
        self.is_repeated = self.text == text;
        text.clone_into(&mut self.text);
    }
}

impl Pages {
    /// Notes the value of the field `key`. `outer_key` is the name of the enclosing object, or empty if it has none.
    pub(super) fn add_value(&mut self, outer_key: &str, key: &str, value: &str) {
        let is_present = !["", "null"].contains(&value);
        match (outer_key, key) {
            ("hits", "total") | ("total", "value") | ("statistics", "recordsMatched") => {
                // Logs Insights writes a count with a fraction.
                self.matches = self.matches.max(value.parse::<f64>().unwrap_or(0.0) as u64);
            }
            ("total", "relation") => self.has_more_matches |= value == "gte",
            ("", "nextToken" | "NextToken" | "nextPageToken" | "cursor") if is_present => {
                self.next_tokens += 1;
                key.clone_into(&mut self.token_name);
            }
            ("", "nextForwardToken") if is_present => self.stream_page.forward.set(value),
            ("", "nextBackwardToken") if is_present => self.stream_page.backward.set(value),
            ("", "timed_out") => self.has_failed_search |= value == "true",
            ("_shards", "failed") => self.has_failed_search |= value != "0",
            ("", "status") => {
                self.has_unfinished_status |=
                    ["Scheduled", "Running", "Failed", "Cancelled", "Timeout"].contains(&value);
            }
            _ => {}
        }
    }

    /// Notes an array of `length` objects or arrays, in the field `key`.
    pub(super) fn add_list(&mut self, key: &str, length: u64) {
        self.has_query_results |= key == "results";
        match key {
            "hits" => {
                self.results += length;
                self.hits_max = self.hits_max.max(length);
                self.hits_min = Some(self.hits_min.map_or(length, |min| min.min(length)));
            }
            "results" => self.results += length,
            "entries" | "rows" => self.event_lists += 1,
            "events" => {
                self.event_lists += 1;
                self.stream_page.is_empty = length == 0;
            }
            _ => {}
        }
    }

    /// Notes a line of text. Grafana's download begins with one like `Line limit: "1000 reached, received logs …"`.
    pub(super) fn add_line(&mut self, text: &str) {
        self.has_reached_limit |= text.starts_with("Line limit") && text.contains("reached");
    }

    /// Ends a file. A token does not name its stream, so each file must have the end of its own.
    pub(super) fn end_file(&mut self) {
        let StreamPage { forward, backward, is_empty } = std::mem::take(&mut self.stream_page);
        let has_tokens = !forward.text.is_empty() || !backward.text.is_empty();
        let is_stream_end = is_empty && (forward.is_repeated || backward.is_repeated);
        self.lacks_stream_end |= has_tokens && !is_stream_end;
    }

    /// Describes what is known to be missing.
    pub(super) fn shortfall(&self) -> Option<String> {
        if self.results > 0 && self.results < self.matches {
            return Some(format!("it has {} of the {} results of its search", self.results, self.matches));
        }
        // Without an exact total, only a page that is not full shows the end of the results.
        if self.has_more_matches && self.hits_min == Some(self.hits_max) {
            return Some(format!("its search has over {} results, and its last page is full", self.matches));
        }
        if self.has_reached_limit {
            return Some("it has reached its line limit".to_owned());
        }
        if self.has_failed_search && self.results > 0 {
            return Some("its search has timed out, or failed on some shards".to_owned());
        }
        if self.has_unfinished_status && self.has_query_results {
            return Some("the status of its query is not Complete".to_owned());
        }
        if self.lacks_stream_end {
            return Some(
                "a file lacks the empty page that ends the output of get-log-events, whose pages must all be in one file".to_owned(),
            );
        }
        let lacks_last_page = self.event_lists > 0 && self.next_tokens >= self.event_lists;
        lacks_last_page.then(|| format!("its last page has a {}", self.token_name))
    }
}
