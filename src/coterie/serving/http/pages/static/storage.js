// Keeps the state of a page in its tab, so that it survives a reload.

const KEY = `coterie ${location.pathname}`;

function load() {
  try {
    return JSON.parse(sessionStorage.getItem(KEY)) ?? {};
  } catch {
    return {};
  }
}

export const stored = load();

export function store(changes) {
  Object.assign(stored, changes);
  try {
    sessionStorage.setItem(KEY, JSON.stringify(stored));
  } catch {
    // The browser may refuse storage, and the pages work without it.
  }
}
