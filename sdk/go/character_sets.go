package trypact

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"unicode/utf16"
)

// These queries select "yes" if every character passes through the connection and the database.
const (
	unicodeOnMySQL = "SELECT IF(@@character_set_client = 'utf8mb4' AND " +
		"@@character_set_connection = 'utf8mb4' AND " +
		"COALESCE(@@character_set_results, '') IN ('utf8mb4', 'binary', ''), 'yes', 'no')"
	unicodeOnPostgreSQL = "SELECT CASE WHEN getdatabaseencoding() = 'UTF8' AND " +
		"pg_client_encoding() = 'UTF8' THEN 'yes' ELSE 'no' END"
)

var (
	// A key with its quotes and colon cannot occur within a string.
	unreadFields = regexp.MustCompile(`"(metadata|payload)":`)
	inspection   = regexp.MustCompile(`"operation": ?"inspect"`)
	nonASCII     = regexp.MustCompile(`[^\x00-\x7f]`)
	refusalJSON  = regexp.MustCompile(`^\{"(refused|failed)"`)
	// An escaped character in a stored reason, with the backslashes that JSON has doubled.
	storedEscape = regexp.MustCompile(
		`\\\\ud[89ab][0-9a-f]{2}\\\\ud[c-f][0-9a-f]{2}|\\\\u[0-9a-ce-f][0-9a-f]{3}|\\\\ud[0-7][0-9a-f]{2}|\\.`)
)

// withoutPayload returns the fields of a call that the routines read.
func withoutPayload(body string) string {
	at := unreadFields.FindStringIndex(body)
	if at == nil || inspection.MatchString(body[:at[0]]) {
		return body
	}
	return body[:at[0]] + `"payload":null}`
}

// arguments returns what a routine receives. On a connection that lacks some characters, such as
// MySQL's utf8 or latin1, results and reasons are stored in ASCII with the escapes of JSON.
func (c Conn) arguments(ctx context.Context, routine string, args []any) ([]any, error) {
	sent := make([]any, len(args))
	for i, arg := range args {
		// Only a reason can have a NUL, which PostgreSQL rejects.
		text := strings.ReplaceAll(strings.ToValidUTF8(arg.(string), "?"), "\x00", "?")
		if i == 0 && routine != "trypact_finish" {
			text = withoutPayload(text)
		}
		if nonASCII.MatchString(text) {
			if isUnicode, err := c.isUnicode(ctx); err != nil {
				return nil, err
			} else if !isUnicode {
				// trypact_finish decodes a reason, which must stay escaped.
				text = escaped(text, routine == "trypact_finish" && refusalJSON.MatchString(text))
			}
		}
		sent[i] = text
	}
	return sent, nil
}

// withReason returns an answer with the characters that arguments has escaped in its reason.
func (c Conn) withReason(ctx context.Context, routine, answer string) (string, error) {
	isRefusal := routine != "trypact_try_result" && refusalJSON.MatchString(answer)
	if !isRefusal || !strings.Contains(answer, `\\u`) {
		return answer, nil
	} else if isUnicode, err := c.isUnicode(ctx); isUnicode || err != nil {
		return answer, err
	}
	return storedEscape.ReplaceAllStringFunc(answer, func(escape string) string {
		return strings.ReplaceAll(escape, `\\u`, `\u`)
	}), nil
}

func (c Conn) isUnicode(ctx context.Context) (bool, error) {
	query := unicodeOnPostgreSQL
	if c.dialect == MySQL {
		query = unicodeOnMySQL
	}
	answer, err := c.query(ctx, query)
	return answer == "yes", err
}

func escaped(text string, twice bool) string {
	format := `\u%04x`
	if twice {
		format = `\` + format
	}
	return nonASCII.ReplaceAllStringFunc(text, func(character string) (escape string) {
		for _, unit := range utf16.Encode([]rune(character)) {
			escape += fmt.Sprintf(format, unit)
		}
		return escape
	})
}
