package trypact

import "embed"

// SQL has the scripts that create the fence's table and routines: sql/postgresql.sql, sql/mysql.sql
// for MySQL's clients, and sql/mysql-plain.sql for a connection with multiStatements=true.
//
//go:embed sql/*.sql
var SQL embed.FS
