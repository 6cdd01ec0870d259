// Uses of the package that are particular to Jest or to CommonJS.

import { existsSync } from "node:fs";
import { Client } from "trypact";

test("Jest can mock the package automatically", () => {
  const mocked = jest.createMockFromModule<{ Client: typeof Client }>("trypact");

  expect(jest.isMockFunction(new mocked.Client().execute)).toBe(true);
});

test("the package has types", () => {
  // @ts-expect-error
  expect(() => new Client({ misspelt: true })).toThrow("has no option");
});

test("the package exports the fence's scripts", () => {
  expect(existsSync(require.resolve("trypact/sql/mysql.sql"))).toBe(true);
});
