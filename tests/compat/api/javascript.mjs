// Prints the public API of the JavaScript package in the given directory: its declarations, and what it exports at run time.
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { pathToFileURL } from "node:url";

/**
 * Splits declarations at each `;` outside braces, and after the body of each class or interface.
 * @param {string} text
 * @returns {string[]}
 */
function statements(text) {
  const found = [];
  let depth = 0;
  let current = "";
  for (const character of text) {
    current += character;
    depth += Number(character === "{") - Number(character === "}");
    const endsBody = character === "}" && /^\s*(export )?(class|interface|declare) /.test(current);
    if (depth === 0 && (character === ";" || endsBody)) {
      found.push(current.trim().replace(/;$/, ""));
      current = "";
    }
  }
  return found;
}

/**
 * Removes a method's last type parameter if it has a default, because no caller has to name it. `client/javascript/test/released.cts`
 * checks that released mocks and subclasses still compile.
 * @param {string} member
 */
function withoutOptionalTypeParameter(member) {
  return member.replace(/(, )?\w+ extends [^=<]+ = [^>]+(?=>\()/, "").replace("<>(", "(");
}

const directory = process.argv[2];
const declarations = readFileSync(resolve(directory, "types.d.ts"), "utf8").replace(/\/\*[^]*?\*\/|\/\/.*/g, "").replace(/\s+/g, " ");
for (const statement of statements(declarations).filter((text) => text.startsWith("export "))) {
  const [, head, name, body] = /^export ((?:class|interface) (\w+)[^{]*?) \{(.*)\}$/.exec(statement) ?? [];
  console.log(head ?? statement.slice("export ".length));
  if (head === undefined) continue;
  const members = statements(body);
  for (const member of members) console.log(`${name}: ${withoutOptionalTypeParameter(member)}`);
  // Callers write options, so a new option must be optional.
  if (name.endsWith("Options")) {
    console.log(`${name} requires only [${members.flatMap((member) => /^\w+(?=:)/.exec(member) ?? []).join(", ")}]`);
  }
}

for (const [name, value] of Object.entries(await import(pathToFileURL(resolve(directory, "src/index.js")).href))) {
  console.log(`exports ${name}`);
  for (const member of Object.getOwnPropertyNames(value.prototype ?? {})) console.log(`exports ${name}.${member}`);
  for (let base = Object.getPrototypeOf(value); base.name; base = Object.getPrototypeOf(base)) {
    console.log(`exports ${name}, a ${base.name}`);
  }
}
