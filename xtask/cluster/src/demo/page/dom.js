// Creates and changes elements. Text never becomes markup.

/** @param {string} id */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`the page has no element #${id}`);
  return element;
}

/**
 * Makes an element of HTML, or of SVG if the name begins with "svg:".
 * @param {string} name
 * @param {Record<string, string | number>} attributes
 * @param {(Node | string)[]} children
 */
export function make(name, attributes = {}, ...children) {
  const space = `http://www.w3.org/${name.startsWith("svg:") ? "2000/svg" : "1999/xhtml"}`;
  const element = document.createElementNS(space, name.replace("svg:", ""));
  for (const [key, value] of Object.entries(attributes)) set(element, key, String(value));
  element.append(...children);
  return element;
}

/**
 * Changes a text only if it differs, so that screen readers repeat nothing.
 * @param {Element} element
 * @param {string} text
 */
export function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/**
 * Changes an attribute only if it differs, so that the browser draws nothing again.
 * @param {Element} element
 * @param {string} name
 * @param {string} value
 */
export function set(element, name, value) {
  if (element.getAttribute(name) !== value) element.setAttribute(name, value);
}

/**
 * Enables or disables a button. With the attribute `disabled`, it would lose the focus.
 * @param {Element} button
 * @param {boolean} isEnabled
 */
export function enable(button, isEnabled) {
  set(button, "aria-disabled", String(!isEnabled));
}

/**
 * Runs `action` for each click on an enabled button.
 * @param {Element} button
 * @param {(event: Event) => unknown} action
 */
export function onEachClick(button, action) {
  button.addEventListener("click", event => button.ariaDisabled !== "true" && action(event));
}

/**
 * Like `onEachClick`, but a double click counts once. Its second click would hit the button's next
 * meaning, such as "Restart" after "Kill".
 * @param {Element} button
 * @param {() => unknown} action
 */
export function onPress(button, action) {
  onEachClick(button, event => (event instanceof MouseEvent && event.detail > 1) || action());
}

/**
 * The class that gives an element the colour of a term.
 * @param {number} term
 */
export const termClass = term => `term${term % 6}`;
