// DOM construction. Strings only ever become text nodes, so a client's name is never interpreted as markup.

const SVG = "http://www.w3.org/2000/svg";

// Replace characters that could mislead the reader: line breaks, bidirectional controls and invisible characters.
export const clean = (text) => String(text).replace(/[\p{Cc}\p{Cf}\p{Cs}\p{Zl}\p{Zp}]/gu, "\uFFFD");

export const el = (tag, attributes = {}, ...children) => filled(document.createElement(tag), attributes, children);

export const svg = (tag, attributes = {}, ...children) =>
  filled(document.createElementNS(SVG, tag), attributes, children);

function filled(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== null && value !== undefined && value !== false) {
      element.setAttribute(name, value === true ? "" : clean(value));
    }
  }
  for (const child of children.flat(Infinity)) {
    if (child !== null && child !== undefined && child !== false) {
      element.append(child instanceof Node ? child : clean(child));
    }
  }
  return element;
}

// Render a sentence, with the parts between backticks as code. Each shares a box with the punctuation after it.
export const said = (sentence) =>
  String(sentence).split(/(`[^`]*`[.,;:]?)/).map((part, index) => {
    const [, code, punctuation] = part.split("`");
    return index % 2 ? el("span", { class: "quoted" }, el("code", {}, code), punctuation) : part;
  });

// Patch the DOM to match the wanted nodes, changing only what differs, to preserve focus, selection and scrolling.
export function show(parent, ...wanted) {
  const nodes = wanted.flat(Infinity).filter((node) => node instanceof Node);
  nodes.forEach((node, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(node);
    else if (!isLike(old, node)) old.replaceWith(node);
    else if (node.nodeType === Node.TEXT_NODE) old.data === node.data || (old.data = node.data);
    else match(old, node);
  });
  while (parent.childNodes.length > nodes.length) parent.lastChild.remove();
}

const isLike = (old, node) => old.nodeName === node.nodeName && (old.id || "") === (node.id || "");

function match(old, node) {
  for (const { name } of [...old.attributes]) {
    const isUserState = name === "open" && old.nodeName === "DETAILS";
    if (!node.hasAttribute(name) && !isUserState) old.removeAttribute(name);
  }
  for (const { name, value } of node.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  show(old, [...node.childNodes]);
}
