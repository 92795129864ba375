// The site's search. The theme's dialog starts this worker, and sends it the sections of search.json and each query.
// It ranks with BM25F (Robertson and Zaragoza, "The Probabilistic Relevance Framework", 2009), so no word has to match.
// The entries of the API reference are found by their names instead, because a thousand short headings would outrank the guides.
// contributing/site.md says how to measure a change.
"use strict";

const LOAD = 0, READY = 1, QUERY = 2, RESULT = 3; // the theme's messages
const MAX_HITS = 20;
const LEADING_HITS = 3; // of the guides before the API's entries, or the other way round
const SATURATION = 5; // BM25's k1
const RARITY = 0.5; // the exponent of its IDF. In so few pages, the rarest words of a question are seldom its subject
// `links` has the texts of all links to a section. They describe it in other words than its own.
// `tasks` has those of the page "How do I…?", which are as telling as a heading.
const FIELDS = {
  title: { weight: 4, byLength: 0.4 },
  tasks: { weight: 4, byLength: 0.4 },
  links: { weight: 1.5, byLength: 0.4 },
  page: { weight: 1.5, byLength: 0.2 },
  prose: { weight: 1, byLength: 0.9 },
  code: { weight: 0.3, byLength: 0.5 },
};
// Factors for a score.
const PAIR = 0.25; // two words in the query's order
const WEAK = 0.5; // one of WEAK_WORDS
const GUESS = 0.5; // a completed or corrected word
const WHOLE_PAGE = 0.4; // the match of the section's page
const SAME_PAGE = 0.9; // each further hit of a page
const BACKGROUND = 0.75; // a page of these parts of the menu. It mentions many subjects that a guide explains
const BACKGROUND_PARTS = ["Switch to Rowlock", "To 0.2", "To 0.3", "Is it for me?", "SQL tables", "Python API"];

const STOP_WORDS = new Set(
  `a ability able about above actually all allow also am an and any anyone anything are as at be because been being best better but
  by can cannot could currently did do does doing done easy ever exactly feature for from get gets getting got had has have having
  he hello help here hi how i if implement in into is it its just know like may me might my need of on or our please possibility
  possible question really she should so some someone something such support than thanks that the their them then there these they
  thing this those to too unable us use used using very want was way ways we were what when where whether which who why will with
  would you your`.split(/\s+/),
);
// Questions on every subject have these words.
const WEAK_WORDS = "add call create execute execution function job make method new process queue run set work worker".split(" ");
const ENDINGS = [
  [/ies$|ied$/, "y"],
  [/([^su])s$/, "$1"],
  [/(...)(?:ally|ly)$/, "$1"],
  [/(.*[aeiouy].*..|.*[aeiouy].)(?:ing|ed)$/, "$1"],
  [/(...)(?:ization|isation|ize|ise|iz)$/, "$1"],
  [/(....)(?:ation|ate|at|ment|ion|ency|ence|enc|ential|ent|able|ability)$/, "$1"],
  [/(......)er$/, "$1"],
  [/(....)(?:ure|(?<=it)y)$/, "$1"],
  [/(...)e$/, "$1"],
  [/(..)([^aeiou])\2$/, "$1$2"],
];

const stems = new Map([["task", "job"], ["tasks", "job"]]); // most other libraries say "task"

// Returns the form that a word shares with its inflections.
function stem(word) {
  if (!stems.has(word)) stems.set(word, ENDINGS.reduce((rest, [ending, left]) => rest.replace(ending, left), word));
  return stems.get(word);
}

const WEAK_TERMS = new Set(WEAK_WORDS.map(stem));

// Returns the words of a text with their positions. "SoftTimeout" also gives "soft" and "timeout".
function wordsOf(text) {
  const words = [];
  for (const { 0: whole, index } of text.matchAll(/[\p{L}\p{N}]+(?:['’]\p{L}+)?/gu)) {
    const bare = /n['’]t$/.test(whole) ? "not" : whole.replace(/['’].*/, "");
    const parts = bare.split(/(?<=[a-z])(?=[A-Z])/);
    for (const part of parts.length > 1 ? [bare, ...parts] : parts) {
      const word = part.toLowerCase();
      words.push({ word, term: stem(word), start: index, end: index + whole.length });
    }
  }
  return words;
}

const blank = (found) => " ".repeat(found.length); // keeps the positions
const withoutTags = (html) => html.replace(/<[^>]*>|&#?\w+;/g, blank);
const telling = (words) => words.filter(({ word }) => !STOP_WORDS.has(word));
const pairsOf = (terms) => terms.slice(1).map((term, n) => `${terms[n]} ${term}`);

// An inverted index of documents, each of which has a text for each of FIELDS.
class Index {
  constructor(documents) {
    this.size = documents.length;
    this.frequencies = new Map(); // by term and document
    for (const [field, { weight, byLength }] of Object.entries(FIELDS)) {
      const texts = documents.map((each) => telling(wordsOf(withoutTags(each[field]))).map(({ term }) => term));
      const mean = texts.flat().length / (texts.filter((terms) => terms.length).length || 1);
      texts.forEach((terms, id) => {
        const share = weight / (1 - byLength + (byLength * terms.length) / mean);
        for (const term of [...terms, ...pairsOf(terms)]) {
          if (!this.frequencies.has(term)) this.frequencies.set(term, new Map());
          const found = this.frequencies.get(term);
          found.set(id, (found.get(id) ?? 0) + share);
        }
      });
    }
  }

  // Returns each document's score. `wanted` has a weight for each term.
  scores(wanted) {
    const scores = new Array(this.size).fill(0);
    for (const [term, weight] of wanted) {
      const found = this.frequencies.get(term) ?? new Map();
      const rarity = Math.log(1 + (this.size - found.size + 0.5) / (found.size + 0.5)) ** RARITY;
      for (const [id, frequency] of found) scores[id] += (weight * rarity * frequency) / (SATURATION + frequency);
    }
    return scores;
  }
}

// Returns whether one letter was added, left out, changed or swapped with the next.
function isTypoOf(typed, word) {
  let n = 0;
  while (n < typed.length && typed[n] === word[n]) n++;
  const [a, b] = [typed.slice(n), word.slice(n)];
  return a.slice(1) === b || a === b.slice(1) || a.slice(1) === b.slice(1) || a[1] + a[0] + a.slice(2) === b;
}

class Search {
  constructor(sections) {
    this.sections = sections;
    const addresses = sections.map(({ location }) => location.split("#")[0]);
    const pages = [...new Set(addresses)];
    this.pageOf = addresses.map((address) => pages.indexOf(address));
    const documents = sections.map(({ title, text, tasks = "", links = "", path }, id) => ({
      title,
      tasks,
      links,
      page: `${path.at(-1)} ${sections[addresses.indexOf(addresses[id])].title}`,
      prose: text.replace(/<pre>.*?<\/pre>/gs, " "),
      code: (text.match(/<pre>.*?<\/pre>/gs) ?? []).join(" "),
    }));
    const joined = (parts) => Object.fromEntries(Object.keys(FIELDS).map((field) => [field, parts.map((each) => each[field]).join(" ")]));
    this.bySection = new Index(documents);
    this.byPage = new Index(
      pages.map((_, page) => {
        const parts = documents.filter((_, id) => this.pageOf[id] === page);
        return { ...joined(parts), page: parts[0].page };
      }),
    );
    const all = Object.values(joined(documents)).join(" ");
    this.words = new Map(telling(wordsOf(withoutTags(all))).map(({ word, term }) => [word, term]));
  }

  // Returns the terms of a query with their weights.
  wanted(query) {
    const all = wordsOf(query);
    const words = telling(all).length ? telling(all) : all;
    const wanted = new Map(pairsOf(words.map(({ term }) => term)).map((pair) => [pair, PAIR]));
    const add = (term, factor) => wanted.set(term, Math.max(wanted.get(term) ?? 0, factor * (WEAK_TERMS.has(term) ? WEAK : 1)));
    for (const { word, term, end } of words) {
      if (this.bySection.frequencies.has(term)) {
        add(term, 1);
        continue;
      }
      const isUnfinished = end === query.length;
      for (const [known, itsTerm] of this.words) {
        if ((isUnfinished && known.startsWith(word)) || (word.length > 4 && isTypoOf(word, known))) add(itsTerm, GUESS);
      }
    }
    // "time zone" also means "timezone", and "re-run" means "rerun". But "a way" isn't "away".
    const compounds = words.slice(1).map(({ word }, n) => stem(words[n].word + word));
    for (const term of compounds) if (this.bySection.frequencies.has(term)) add(term, 1);
    return wanted;
  }

  // Returns the best sections, as the theme's dialog wants them.
  find(query) {
    const wanted = this.wanted(query);
    const ofPages = this.byPage.scores(wanted);
    const best = (a, b) => b.score - a.score;
    const factor = (id) => (this.sections[id].path.some((part) => BACKGROUND_PARTS.includes(part)) ? BACKGROUND : 1);
    const hits = this.bySection
      .scores(wanted)
      .flatMap((score, id) => (score ? [{ id, score: factor(id) * (score + WHOLE_PAGE * ofPages[this.pageOf[id]]) }] : []))
      .sort(best);
    const earlier = ofPages.map(() => 0);
    for (const hit of hits) hit.score *= SAME_PAGE ** earlier[this.pageOf[hit.id]]++;
    const match = (id, field) => {
      const found = telling(wordsOf(withoutTags(this.sections[id][field]))).filter(({ term }) => wanted.has(term));
      const ranges = found.filter(({ start }, n) => start !== found[n - 1]?.start).map(({ start, end }) => ({ start, end, value: -1 }));
      return { field, value: { highlight: { ranges } } };
    };
    return hits
      .sort(best)
      .slice(0, MAX_HITS)
      .map(({ id }) => ({ id: this.sections[id].id, matches: [match(id, "title"), match(id, "text")] }));
  }
}

// How well an entry of the API reference fits a name, best first.
const WITH_OWNER = 0, EXACT = 1, SIMILAR = 2, MENTIONED = 3, UNRELATED = 4;

// Returns whether a word can only be code: `cancel_after`, `ctx.step` and `JobGroup`, but not "retry" or "Retry".
const isCode = (word) => /_|\w\.\w|[a-z][A-Z]/.test(word);

function fitOf(entry, typed) {
  const [name, owner] = entry.name.split(".").reverse();
  const [typedName, typedOwner] = typed.replace(/^ctx\./, "Context.").split(".").reverse();
  // The end is enough, because `app.jobs` is a `StoredJobs`.
  const isOwner = typedOwner && owner.toLowerCase().endsWith(typedOwner.toLowerCase());
  if (name === typedName && isOwner) return WITH_OWNER;
  if (name === typedName && isCode(name)) return EXACT;
  if (name.toLowerCase() === typedName.toLowerCase()) return SIMILAR;
  if ((isOwner || isCode(typedName)) && name.startsWith(typedName)) return SIMILAR;
  return typedName.includes("_") && entry.text.includes(typedName) ? MENTIONED : UNRELATED;
}

// Returns the hits of the guides together with the API's entries. These come first only if the query is one name, written as code.
function withEntries(guides, entries, query) {
  const words = query.match(/\w+(?:\.\w+)*/g) ?? [];
  const names = words.length === 1 ? words : words.filter(isCode);
  const found = entries
    .map((entry) => ({ id: entry.id, depth: entry.title.split(".").length, fit: Math.min(...names.map((name) => fitOf(entry, name))) }))
    .filter(({ fit }) => fit < UNRELATED)
    .sort((a, b) => a.fit - b.fit || a.depth - b.depth) // a class before a member of the same name
    .slice(0, MAX_HITS / 2);
  const leading = words.length === 1 ? found.slice(0, LEADING_HITS).filter(({ fit }) => fit <= EXACT) : [];
  const unmarked = (field) => ({ field, value: { highlight: { ranges: [] } } });
  const hitOf = ({ id }) => ({ id, matches: [unmarked("title"), unmarked("text")] });
  return [
    ...leading.map(hitOf),
    ...guides.slice(0, LEADING_HITS),
    ...found.slice(leading.length).map(hitOf),
    ...guides.slice(LEADING_HITS),
  ].slice(0, MAX_HITS);
}

let search, entries;
self.onmessage = ({ data: { type, data } }) => {
  if (type === LOAD) {
    const sections = data.items.map((section, id) => ({ ...section, id }));
    search = new Search(sections.filter(({ name }) => !name));
    entries = sections.filter(({ name }) => name);
    self.postMessage({ type: READY });
  } else if (type === QUERY) {
    const items = withEntries(search.find(data.input), entries, data.input);
    self.postMessage({ type: RESULT, data: { items, pagination: { total: items.length } } });
  }
};
