// The command that makes a task's port available on the reader's own machine.
import { html } from "../lib/html.js";
import { Command } from "./widgets.js";

const SHIFT = 10000; // low local ports need root, or are taken by a local database
const ports = (port) => (!port ? "PORT" : typeof port === "number" && port < SHIFT ? `${port + SHIFT}:${port}` : port);

export const Forward = ({ name, port }) => html`<${Command} text="cube port-forward ${name} ${ports(port)}" />`;
