// A site's requests, errors and latency over time, from the steps of /v1/jobs/JOB/traffic.
const sum = (counts) => counts.reduce((a, b) => a + b, 0);

// Estimate a quantile as Prometheus does: linearly within its bucket, and at most the highest bound.
export function quantile(share, counts, bounds) {
  let rank = share * sum(counts);
  if (!rank) return null;
  for (const [n, bound] of bounds.entries()) {
    const low = bounds[n - 1] ?? 0;
    if (rank <= counts[n]) return low + ((bound - low) * rank) / counts[n];
    rank -= counts[n];
  }
  return bounds.at(-1);
}

// Return the lines of each chart. Their summaries cover the whole period.
export function trafficSeries({ from_ms, until_ms, step_ms, latency_bounds_ms: bounds }, steps) {
  const known = new Map(steps.map((step) => [step.at_ms, step]));
  const times = Array.from({ length: Math.floor((until_ms - from_ms) / step_ms) + 1 }, (_, n) => from_ms + n * step_ms);
  const counted = (name, count) => {
    const values = times.map((at) => (known.has(at) ? count(known.get(at).statuses) : 0));
    const summary = sum(values);
    // The last step has only begun, and would look like a drop. Fill it up from the one before.
    values[values.length - 1] += values.at(-2) * (1 - (until_ms - times.at(-1)) / step_ms);
    return { name, values, summary };
  };
  const whole = [...bounds, Infinity].map((_, n) => sum(steps.map((step) => step.latencies[n])));
  const timed = (name, share) => ({ name, values: times.map((at) => quantile(share, known.get(at)?.latencies ?? [], bounds)), summary: quantile(share, whole, bounds) });
  return {
    at: times.map((at) => at / 1000),
    requests: [counted("requests", sum)],
    errors: [counted("5xx", (statuses) => statuses[4]), counted("4xx", (statuses) => statuses[3])],
    latency: [timed("95 %", 0.95), timed("median", 0.5)],
  };
}
