// A chart of one metric over time. uPlot is loaded on first use.
import { addStyles } from "../lib/files.js";
import { html, useEffect, useRef } from "../lib/html.js";

const HEIGHT = 96;
const token = (name) => {
  // A canvas does not support light-dark(), so resolve the colour on an element first.
  const probe = document.body.appendChild(document.createElement("i"));
  probe.style.color = `var(${name})`;
  const colour = getComputedStyle(probe).color;
  probe.remove();
  return colour;
};

// A value between two gaps has no line, so it is drawn as a point.
const isolated = (plot, line) => plot.data[line].flatMap((value, n, all) => (value != null && all[n - 1] == null && all[n + 1] == null ? [n] : []));

function options(width, { lines, text, steps, least = 1 }) {
  const axis = { stroke: token("--soft"), grid: { stroke: token("--line"), width: 1 }, ticks: { show: false }, font: "11px system-ui", gap: 4 };
  return {
    width, height: HEIGHT, padding: [6, 16, 0, 0], legend: { show: false }, cursor: { y: false, points: { size: 5 } },
    scales: { y: { range: (_, low, high) => [0, Math.max(high * 1.15, least)] } },
    axes: [{ ...axis, size: 20, space: 70, values: (_, at) => at.map((one) => new Date(one * 1000).toLocaleTimeString("en-GB", { hour: "2-digit", minute: "2-digit" })) }, { ...axis, size: 56, space: 30, ...(steps && { incrs: steps }), values: (_, found) => found.map(text) }],
    series: [{}, ...lines.map((line, n) => ({ label: line.name, stroke: token(n ? "--cell" : "--accent"), width: 1.5, points: { show: false, size: 4, filter: isolated } }))],
  };
}

// The caption shows each line's `summary`, or else its last value.
export function Chart({ title, at, lines, text, steps, least }) {
  const box = useRef();
  const plot = useRef();
  const data = [at, ...lines.map((line) => line.values)];
  useEffect(() => {
    let gone = false;
    const observer = new ResizeObserver(([entry]) => plot.current?.setSize({ width: entry.contentRect.width, height: HEIGHT }));
    addStyles("vendor/uplot.css");
    import("../vendor/uplot.js").then(({ default: Plot }) => {
      if (gone) return;
      plot.current = new Plot(options(box.current.clientWidth, { lines, text, steps, least }), data, box.current);
      observer.observe(box.current);
    });
    return () => ((gone = true), observer.disconnect(), plot.current?.destroy());
  }, []);
  useEffect(() => plot.current?.setData(data), [at]);
  return html`<figure class="chart">
    <figcaption><span>${title}</span><span>${lines.map((line) => html` ${lines.length > 1 && line.name} <b>${text(line.summary ?? line.values.at(-1))}</b>`)}</span></figcaption>
    <div ref=${box} />
  </figure>`;
}
