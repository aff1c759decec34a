// Describes what a call has done, from the cluster's answer. Each result is a text and its tone.
import { counted } from "./common.js";

const BEGUN = {
  stopping: "An attempt had already started. It is being stopped, and may have had its effect. "
    + "If it still succeeds, that counts, and the jobs after it can start. A blocked handler can still act until its worker restarts.",
  interrupted: "An attempt had already run, and may have had its effect.",
};

export const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`;

export function outcome(rpc, answer, done) {
  if (rpc === "JobService/DismissFailures") return dismissed(answer);
  const { plan, backfill, results = [] } = answer;
  if ((backfill ?? plan)?.repeated) return ["An earlier try had already started this"];
  if (plan && !plan.runCount && !plan.backoffCount) return [`Nothing started. ${whyNothing(plan)}`, "warning"];
  return [results[0]?.effect ? `${done}. ${sentence(results[0].effect)}` : done];
}

function whyNothing({ steps = [], notes = [], inProgress }) {
  if (inProgress) return "The work is already being done.";
  const reason = steps[0]?.reason || notes[0];
  return reason ? sentence(reason) : "No work was left to repair.";
}

function dismissed({ dismissals = [], dismissedCount, repeated }) {
  if (repeated) return ["An earlier try had already dismissed this"];
  const count = Number(dismissedCount) || dismissals.length;
  if (!count) return ["Nothing was left to dismiss. The work has succeeded or was dismissed meanwhile.", "warning"];
  const results = new Set(dismissals.map((each) => each.result));
  const followers = new Set(dismissals.flatMap((each) => each.followers ?? []));
  const begun = Object.keys(BEGUN).find((result) => results.has(result));
  const sentences = [
    count > 1 ? `Dismissed ${counted(count, "item")}.` : "Dismissed.",
    BEGUN[begun],
    results.has("cancelled") && "What was waiting will not start.",
    followers.size && `This starts ${[...followers].join(", ")}.`,
  ];
  return [sentences.filter(Boolean).join(" "), begun && "warning"];
}
