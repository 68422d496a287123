// The cluster's summary of each project, and its problems. The cluster decides and words both.
import { second } from "../lib/clock.js";
import { useAsked } from "../lib/fetching.js";
import { html, useState } from "../lib/html.js";
import { href } from "../lib/router.js";
import { jobs, nodes } from "../lib/store.js";
import { Age, Ago, Command, Mark, State } from "./widgets.js";

const REFRESH_S = 10; // standbys and backups age without any event
const PROBLEMS_SHOWN = 6;
const WORDS = {
  good: ["up", "up, deploying", "protected"],
  wait: ["starting", "second copy under way", "failing over"],
  warn: ["degraded", "down, deploying", "not protected", "on two hosts", "late"],
  bad: ["unreachable", "down", "unavailable", "failed", "failing"],
};
export const lookOfWord = (word) => Object.keys(WORDS).find((look) => WORDS[look].includes(word));

export function useSummary() {
  const states = [...jobs.value, ...nodes.value].map((item) => `${item.status}${item.modified_index}`);
  const again = `${states} ${Math.floor(second.value / REFRESH_S)}`;
  const found = useAsked("/v1/summary", again).value;
  return { projects: new Map(found?.projects.map((project) => [project.name, project])), risks: found?.risks ?? [], again };
}

export const previewsOf = (projects, name) => [...projects.values()].filter((project) => project.preview_of === name);

export const Word = ({ word }) => (lookOfWord(word) ? html`<${State} look=${lookOfWord(word)} word=${word} />` : html`<span class="soft">${word}</span>`);

export const Data = ({ project: { data } }) =>
  html`<span><${Word} word=${data} />${data.endsWith("protected") && html`<span class="soft"> against a host's failure</span>`}</span>`;

export function Backup({ project: { backup, backup_at, restore_test } }) {
  if (backup === "ok") return html`<span class="soft">backed up <${Ago} at=${backup_at} />${restore_test && `; ${restore_test}`}</span>`;
  if (backup === "none") return html`<span class="soft">no backup</span>`;
  return html`<span><${State} look=${lookOfWord(backup)} word="backup ${backup}" />${backup_at && html`<span class="soft">, last good <${Ago} at=${backup_at} /></span>`}</span>`;
}

export function Problems({ found }) {
  const [most, setMost] = useState(PROBLEMS_SHOWN);
  return found.length > 0 && html`<section class="panel" aria-label="Needs attention"><ul class="lines attention">
    ${found.slice(0, most).map((problem) => html`<li key=${problem.key}>
      <${Mark} look=${problem.look} />
      <div class="what">
        <p><a class="plain" href=${href(problem.to)}><b>${problem.text}</b></a>${problem.since && html`<span class="soft"> for <${Age} at=${problem.since} /></span>`}</p>
        ${[problem.detail, ...problem.consequences].filter(Boolean).map((line) => html`<p>${line}</p>`)}
        <div class="row">${problem.advice && html`<span><b>To do:</b> ${problem.advice}</span>`}${problem.commands.map((text) => html`<${Command} text=${text} />`)}</div>
      </div>
    </li>`)}</ul>
    ${found.length > most && html`<button class="more quiet" onClick=${() => setMost(Infinity)}>${found.length - most} more</button>`}
  </section>`;
}
