//! HTTPS requests for a file, as fast as a front answers them.

pub(crate) mod clients;
pub(crate) mod h2load;
pub(crate) mod steady;

use std::time::Duration;

use self::clients::Clients;
use crate::process::CpuUse;
use crate::subjects::fronts::RunningFront;

pub(crate) const CASES: [Case; 7] = [
    Case::h2load("h1-64", 64, None, 1),
    Case::h2load("h1-500", 500, None, 1),
    Case::h2load("h2-1k", 8, Some(32), 1),
    Case::h2load("h1-100k", 32, None, 100),
    Case::h2load("h2-1m", 4, Some(4), 1024),
    Case::own("h1-5000", 5_000, 1),
    Case::own("sites-1000", 64, 1_000),
];

/// A number of clients, and their requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    clients: usize,
    /// The concurrent requests of each client with HTTP/2. `None` for HTTP/1.1.
    streams: Option<usize>,
    body_kib: usize,
    /// The number of host names, over which each client spreads its requests.
    pub(crate) sites: usize,
    /// Whether h2load sends the requests. It uses only one host name, and does not wait for thousands of handshakes.
    pub(crate) is_h2load: bool,
}

/// The result of a measurement.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Served {
    per_s: f64,
    /// The processes near the user, and those near the service.
    cpu: [CpuUse; 2],
}

impl Case {
    const fn h2load(
        name: &'static str,
        clients: usize,
        streams: Option<usize>,
        body_kib: usize,
    ) -> Self {
        Self {
            name,
            clients,
            streams,
            body_kib,
            sites: 1,
            is_h2load: true,
        }
    }

    const fn own(name: &'static str, clients: usize, sites: usize) -> Self {
        Self {
            sites,
            is_h2load: false,
            ..Self::h2load(name, clients, None, 1)
        }
    }

    pub(crate) fn title(&self) -> String {
        let body = match self.body_kib {
            kib @ ..1024 => format!("{kib} KiB"),
            kib => format!("{} MiB", kib >> 10),
        };
        match self.streams {
            None => format!("HTTP/1.1, {body}, {} clients", self.clients),
            Some(streams) => format!("HTTP/2, {body}, {} x {streams}", self.clients),
        }
    }

    pub(crate) fn body_bytes(&self) -> usize {
        self.body_kib << 10
    }

    /// The number of concurrent requests.
    pub(crate) fn concurrency(&self) -> usize {
        self.clients * self.streams.unwrap_or(1)
    }

    /// Whether there are so many clients that connecting them takes far longer than the measurement.
    pub(crate) fn is_crowd(&self) -> bool {
        self.clients > 1_000
    }

    /// Returns an error if any request fails, or has a status other than 2xx.
    pub(crate) async fn measure(
        &self,
        front: &mut RunningFront,
        time: Duration,
    ) -> anyhow::Result<Served> {
        if !self.is_h2load {
            return Clients::start(front, self)
                .await?
                .measure(front, time)
                .await;
        }
        if !front.is_warm {
            // A front can take longer to open its connections to the target than h2load's fixed warm-up.
            Clients::start(front, self).await?.stop().await?;
            front.is_warm = true;
        }
        h2load::run(front, self, time).await
    }
}

impl Served {
    pub(crate) fn values(&self) -> [(&'static str, f64); 4] {
        let [near, far] = self.cpu;
        [
            ("per_s", self.per_s),
            ("near_us", near.cores * 1e6 / self.per_s),
            ("far_us", far.cores * 1e6 / self.per_s),
            ("busiest_percent", near.busiest_share * 100.0),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::over::OpenPath;
    use crate::subjects::fronts::Front;

    #[test]
    fn cpu_time_is_divided_by_the_requests() {
        let cpu = [0.5, 0.25].map(|cores| CpuUse {
            cores,
            busiest_share: 0.75,
        });
        let served = Served {
            per_s: 10_000.0,
            cpu,
        };
        assert_eq!(
            served.values().map(|(_, value)| value),
            [10_000.0, 50.0, 25.0, 75.0]
        );
    }

    #[test]
    fn titles_describe_the_cases() {
        assert_eq!(CASES[3].title(), "HTTP/1.1, 100 KiB, 32 clients");
        assert_eq!(CASES[4].title(), "HTTP/2, 1 MiB, 4 x 4");
    }

    #[tokio::test]
    async fn requests_reach_all_sites_and_an_unknown_site_is_an_error() {
        let case = Case::own("test", 2, 3);
        let mut front = RunningFront::start(&Front::TwoNginx, &case, Some(2), &OpenPath::Loopback)
            .await
            .unwrap();
        let clients = Clients::start(&front, &case).await.unwrap();
        clients.stop().await.unwrap();

        let unknown = Case { sites: 4, ..case };
        let error = unknown
            .measure(&mut front, Duration::ZERO)
            .await
            .unwrap_err();
        assert!(format!("{error:#}").contains("404"), "{error:#}");
    }
}
