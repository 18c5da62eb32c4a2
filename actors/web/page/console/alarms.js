// The Alarms screen.

import { nothing } from "../vendor/lit-html.js";

export const question = "Which alarms are active?";
export function refresh() {}
export const view = () => nothing;
