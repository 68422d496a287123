// Prepares /v1/openapi.json for display: resolves references, describes types and builds curl examples.
const LISTED = new Set(["get", "put", "post", "delete", "patch"]);

export function lookUp(doc, found) {
  while (found?.$ref) found = found.$ref.slice(2).split("/").reduce((place, key) => place[key.replaceAll("~1", "/")], doc);
  return found;
}

const content = (told) => Object.entries(told?.content ?? {})[0] ?? [];

function answerOf(doc, [status, told]) {
  const found = lookUp(doc, told);
  const [media, { schema, example } = {}] = content(found);
  return { status, good: status < 400, text: found.description, media, schema, example };
}

export const operations = (doc) =>
  Object.entries(doc.paths).flatMap(([path, methods]) =>
    Object.entries(methods).filter(([method]) => LISTED.has(method)).map(([method, told]) => {
      const [media, { schema, example } = {}] = content(told.requestBody);
      return {
        id: told.operationId, method: method.toUpperCase(), path, tag: told.tags[0], summary: told.summary, text: told.description,
        role: told.security[0]?.token[0] ?? "", parameters: (told.parameters ?? []).map((one) => lookUp(doc, one)),
        body: media && { media, others: Object.keys(told.requestBody.content).slice(1), required: told.requestBody.required, schema, example },
        answers: Object.entries(told.responses).map((one) => answerOf(doc, one)),
      };
    }));

// Describe a type, such as "text", "list of TaskView" or "running, failed or null".
export function kind(schema) {
  if (schema.$ref) return schema.$ref.split("/").at(-1);
  if (schema.enum) return schema.enum.map(String).join(" | ");
  const options = schema.anyOf ?? schema.allOf;
  if (options) return options.map(kind).join(" or ");
  if (schema.items) return `list of ${kind(schema.items)}`;
  if (schema.additionalProperties?.type || schema.additionalProperties?.$ref) return `${kind(schema.additionalProperties)} by name`;
  return [schema.type ?? schema.const ?? "anything"].flat().join(" or ").replaceAll("string", "text");
}

const NUMBERS = [["minimum", "from"], ["maximum", "to"]];
export function limits(schema) {
  const found = NUMBERS.filter(([key]) => schema[key] != null && Math.abs(schema[key]) < 1e15).map(([key, word]) => `${word} ${schema[key]}`);
  if (schema.default != null && schema.default !== "") found.push(`default ${JSON.stringify(schema.default)}`);
  return found.join(" ");
}

// Return the properties of a schema, or of its items if it is a list. Return null if there are none.
export function keysOf(doc, schema) {
  const found = lookUp(doc, schema);
  const inner = found?.anyOf?.find((one) => one.$ref) ?? found?.allOf?.[0] ?? found?.items ?? found?.additionalProperties;
  return found?.properties ?? (inner && typeof inner === "object" ? keysOf(doc, inner) : null);
}

const quoted = (text) => `'${text.replaceAll("'", "'\\''")}'`;

// Return an example command for the node that served the page. WebSocket operations cannot use curl.
export function curl(one, origin) {
  if (one.answers[0].status === "101") return one.path.includes("/ports/") ? "cube port-forward shop/db 15432:5432" : "cube exec shop.web.0 -- ls";
  const path = one.path.replace(/{(\w+)}/g, (_, name) => one.parameters.find((told) => told.name === name).schema.examples[0]);
  const words = one.answers[0].media === "text/event-stream" ? ["curl -N"] : ["curl"];
  if (origin.startsWith("https:")) words.push("--cacert ca.crt");
  if (origin.startsWith("https:") && one.role) words.push('-H "Authorization: Bearer $CUBE_TOKEN"');
  if (one.method !== "GET") words.push(`-X ${one.method}`);
  if (one.body?.example) words.push(`-H 'Content-Type: ${one.body.media}' -d ${quoted(JSON.stringify(one.body.example))}`);
  return [...words, origin + path].join(" ");
}
