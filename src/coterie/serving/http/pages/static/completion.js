// Asks the model for its reply to a conversation, through the OpenAI API.

import { requestChunks } from "./server.js";

const MIN_TIMED_TOKENS = 5;

/** Return the turns that have an answer, because a template may refuse or misread an empty one. */
function answeredTurns(history) {
  const hasAnswer = (message, index) => history[message.role === "user" ? index + 1 : index].content;
  return history.filter(hasAnswer).map(({ role, content, reasoning_content }) => ({ role, content, reasoning_content }));
}

function requestReply(history, text, { system, isText, options }, signal) {
  const body = { ...options, stream: true, stream_options: { include_usage: true } };
  if (isText) return requestChunks("v1/completions", { ...body, prompt: text }, signal);
  const messages = [...answeredTurns(history), { role: "user", content: text }];
  if (system) messages.unshift({ role: "system", content: system });
  return requestChunks("v1/chat/completions", { ...body, messages, separate_reasoning: true }, signal);
}

function describeLength(numTokens, elapsedMs) {
  const length = `${numTokens} token${numTokens === 1 ? "" : "s"}`;
  const tokensPerS = (1000 * (numTokens - 1)) / elapsedMs;
  const isTimed = numTokens >= MIN_TIMED_TOKENS && Number.isFinite(tokensPerS);
  return isTimed ? `${length} · ${tokensPerS.toFixed(1)} tokens/s` : length;
}

/** Yield the reply to a text whenever it has grown. The last one has a note about its length. */
export async function* streamReply(history, text, settings, signal) {
  let content = "";
  let reasoning = "";
  let firstMs;
  let isCutOff = false;
  for await (const { choices: [choice], usage } of requestReply(history, text, settings, signal)) {
    content = (content + (choice?.delta?.content ?? choice?.text ?? "")).trimStart();
    reasoning += choice?.delta?.reasoning_content ?? "";
    isCutOff ||= choice?.finish_reason === "length";
    if (content || reasoning) firstMs ??= performance.now();
    const length = usage && describeLength(usage.completion_tokens, performance.now() - firstMs);
    const note = [length, isCutOff && "cut off at the length limit"].filter(Boolean).join(" · ");
    yield { content, reasoning_content: reasoning || undefined, note };
  }
}
