import { PrismaMariaDb } from "@prisma/adapter-mariadb";
import { PrismaPg } from "@prisma/adapter-pg";
import { Participant } from "trypact";

import { PrismaClient as MySqlClient } from "./generated/mysql/client.js";
import { PrismaClient } from "./generated/postgresql/client.js";
import { isPostgres, serve, url } from "./stock.js";

function onMySql(url: string) {
  const adapter = new PrismaMariaDb(url, { useTextProtocol: true });
  return new MySqlClient({ adapter }) as unknown as PrismaClient;
}
const participantUrl = `${url}?sessionVariables={"autocommit":0}`;
const prisma = isPostgres
  ? new PrismaClient({ adapter: new PrismaPg(url) })
  : onMySql(participantUrl);
const application = isPostgres ? prisma : onMySql(url);

const shop = new Participant({
  run: (work) => prisma.$transaction(work, { maxWait: 30_000, timeout: 60_000 }),
  query: (tx, ...statement) => tx.$queryRaw(...statement),
});
serve("prisma", shop, {
  raw: (tx, sql) => tx.$executeRawUnsafe(sql),
  move: (tx, { sku, free, held }) =>
    tx.stock.updateMany({
      where: { sku },
      data: { free: { increment: free }, held: { increment: held } },
    }),
  nest: (tx, work) => tx.$transaction(work),
  async derive({ stock }, { sku, free, held }) {
    const data = { free: { increment: free }, held: { increment: held } };
    const lazy = stock.updateMany({ where: { sku }, data });
    return [() => lazy, () => stock.update({ where: { sku }, data })];
  },
});
serve("prisma_global", shop, { raw: (_, sql) => application.$executeRawUnsafe(sql) });

const hasty = new Participant({
  run: (work) => prisma.$transaction(work, { timeout: 300 }),
  query: (tx, ...statement) => tx.$queryRaw(...statement),
});
serve("prisma_timeout", hasty, { raw: (tx, sql) => tx.$queryRawUnsafe(sql) });

// @ts-expect-error The handler's type is Prisma's, and not `any`.
shop.message("prisma.typed", { deliver: (tx) => tx.missing });
