// The images page: images that were pushed to the cluster and run without an external registry.
import { useAsked } from "../lib/fetching.js";
import { filter, matches } from "../lib/filter.js";
import { html } from "../lib/html.js";
import { href } from "../lib/router.js";
import { news } from "../lib/store.js";
import { size } from "../lib/text.js";
import { Ago, Command, Panel } from "../parts/widgets.js";

const nameOf = (image) => (image.tags.length ? image.tags.map((tag) => `${image.repository}:${tag}`).join(", ") : `${image.repository}@${image.digest.slice(7, 19)}`);

export function Images() {
  const all = useAsked("/v1/images?limit=1000", news.value).value?.items;
  if (!all) return null;
  const shown = all.filter((image) => matches(filter.value, nameOf(image), ...image.used_by.map((user) => user.job)));
  return html`<${Panel} title="Images" id="images" note="stored in the cluster" actions=${html`<${Command} text="cube image push IMAGE" />`}>
    ${shown.length ? html`<div class="wide"><table class="stack"><thead><tr><th>Image</th><th>Size</th><th>Used by</th><th>Pushed</th></tr></thead>
      <tbody>${shown.map((image) => html`<tr key=${image.repository + image.digest}><td title=${image.digest}><code>${nameOf(image)}</code></td><td class="soft">${size(image.size_bytes)}</td>
        <td class="whole">${image.used_by.length ? html`<span class="addresses">${image.used_by.map((user) => html`<a href=${href(`jobs/${user.job}`)}>${user.job}</a>`)}</span>` : html`<span class="soft">no job</span>`}</td>
        <td class="soft spare"><${Ago} at=${image.pushed_at} /></td></tr>`)}</tbody></table></div>`
    : html`<p class="empty">${filter.value ? `No image matches “${filter.value}”.` : "No images have been pushed. Nodes pull registry images directly."}</p>`}<//>`;
}
