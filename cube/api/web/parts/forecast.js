// The forecast of a host's loss, and its verdict on each project's data. The cluster words both.
import { second } from "../lib/clock.js";
import { useAsked } from "../lib/fetching.js";
import { html } from "../lib/html.js";

const FORECAST_S = 30; // a standby's copy ages without any event

export const useForecast = (again) => useAsked("/v1/forecast?brief=1", `${again} ${Math.floor(second.value / FORECAST_S)}`).value;
export const verdictOf = ({ verdict, fix }) => (fix ? `${verdict}; fix: ${fix}` : verdict);

export const Verdicts = ({ projects = [], most }) =>
  projects.toSorted((a, b) => a.is_protected - b.is_protected).slice(0, most).map((one) => html`<p class="soft verdict" key=${one.job}>${verdictOf(one)}</p>`);
