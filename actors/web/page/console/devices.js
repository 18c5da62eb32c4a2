// The Devices screen.

import { nothing } from "../vendor/lit-html.js";

export const question = "Which devices are silent?";
export function refresh() {}
export const view = () => nothing;
