// html`…` escapes every value that is not itself html`…`. The CSP allows only render() to turn markup into elements. It
// also forbids style attributes, so sizes are SVG attributes or classes.

class Markup {
  constructor(text) { this.text = text }
  toString() { return this.text }
}

const ENTITIES = { '&': '&amp;', '<': '&lt;', '>': '&gt;', '"': '&quot;', "'": '&#39;' }

function serialize(value) {
  if (value instanceof Markup) return value.text
  if (Array.isArray(value)) return value.map(serialize).join('')
  if (value === null || value === undefined || value === false) return ''
  return String(value).replace(/[&<>"']/g, (character) => ENTITIES[character])
}

export const html = (parts, ...values) =>
  new Markup(parts.reduce((text, part, n) => text + serialize(values[n - 1]) + part))

// Only for constant markup, never for data from the network.
export const safe = (text) => new Markup(text)

const identity = (text) => text
const rules = { createHTML: identity, createScriptURL: identity }
export const policy = globalThis.trustedTypes?.createPolicy('raftq', rules) ?? rules

// Patches an element's children to match the markup. Focus, selection, typed input and collapsed state are preserved,
// so a page can be rendered again on every update.
export function render(element, markup) {
  const template = document.createElement('template')
  template.innerHTML = policy.createHTML(serialize(markup))
  patchChildren(element, template.content)
}

function patchChildren(element, fresh) {
  const old = [...element.childNodes]
  const wanted = [...fresh.childNodes]
  wanted.forEach((node, n) => {
    if (!old[n]) element.append(node)
    else if (old[n].nodeName !== node.nodeName) old[n].replaceWith(node)
    else if (node.nodeType !== Node.ELEMENT_NODE) old[n].data === node.data || (old[n].data = node.data)
    else patchElement(old[n], node)
  })
  for (const node of old.slice(wanted.length)) node.remove()
}

const isCustom = (element) => element.localName.includes('-')
const PRESERVED = ['open'] // attributes that the user controls

function patchElement(old, fresh) {
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value)
  if (isCustom(old)) return // it renders its own children
  for (const { name } of [...old.attributes]) {
    if (!fresh.hasAttribute(name) && !PRESERVED.includes(name)) old.removeAttribute(name)
  }
  patchChildren(old, fresh)
}
