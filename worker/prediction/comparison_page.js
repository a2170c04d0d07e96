const count = (selector) => document.querySelectorAll(selector).length;
const storageKey = `raflora-marks-${document.querySelector("[data-page]").dataset.page}`;
const inputs = [...document.querySelectorAll("input")];
const warn = () => (document.querySelector("#unsaved").hidden = false);
try {
  JSON.parse(localStorage.getItem(storageKey) ?? "[]").forEach((isSet, place) => (inputs[place].checked = isSet));
} catch {
  warn();
}
document.addEventListener("change", () => {
  try {
    localStorage.setItem(storageKey, JSON.stringify(inputs.map((input) => input.checked)));
  } catch {
    warn();
  }
});
document.querySelector("button").addEventListener("click", () => {
  for (const row of document.querySelectorAll("tr[data-model]")) {
    const answers = `div[data-model="${row.dataset.model}"]`;
    const [right, wrong] = ["right", "wrong"].map((mark) => count(`${answers} [value=${mark}]:checked`));
    [right, wrong, count(answers) - right - wrong].forEach((n, place) => (row.cells[place + 1].textContent = n));
  }
  for (const input of inputs) input.disabled = true;
  document.documentElement.classList.remove("blind");
  scrollTo(0, 0);
});
