package trypact

import (
	"context"
	"encoding/json"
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
	nonASCII = regexp.MustCompile(`[^\x00-\x7f]`)
	// An escaped character in a stored reason: a surrogate pair, or a unit that is no surrogate.
	storedEscape = regexp.MustCompile(
		`\\ud[89ab][0-9a-f]{2}\\ud[c-f][0-9a-f]{2}|\\u[0-9a-ce-f][0-9a-f]{3}|\\ud[0-7][0-9a-f]{2}`)
)

// argument returns the text that a routine receives for a completion, a result or a string.
func (c Conn) argument(ctx context.Context, value any) (string, error) {
	switch value := value.(type) {
	case completion:
		return c.completionArgument(ctx, value)
	case json.RawMessage:
		result, err := c.storable(ctx, string(value))
		if err == nil && len(result) > resultBytesMax {
			return "", resultTooLarge(len(result))
		}
		return result, err
	}
	return c.storable(ctx, value.(string))
}

func (c Conn) completionArgument(ctx context.Context, answer completion) (string, error) {
	if answer.Refused != nil {
		reason, err := c.storable(ctx, *answer.Refused)
		if err != nil {
			return "", err
		}
		answer.Refused = &reason
		return jsonOf(answer)
	}
	result, err := c.argument(ctx, answer.Ok)
	if err != nil {
		return "", err
	}
	answer.Ok = json.RawMessage(result)
	return jsonOf(answer)
}

// storable returns a text that passes through the connection. If that lacks some characters, as
// MySQL's utf8 and latin1 do, the text is in ASCII with the escapes of JSON.
func (c Conn) storable(ctx context.Context, text string) (string, error) {
	// Only a reason can have a NUL, which PostgreSQL rejects.
	text = strings.ReplaceAll(strings.ToValidUTF8(text, "?"), "\x00", "?")
	if !nonASCII.MatchString(text) {
		return text, nil
	}
	if isUnicode, err := c.isUnicode(ctx); isUnicode || err != nil {
		return text, err
	}
	return nonASCII.ReplaceAllStringFunc(text, escape), nil
}

// withReason returns an answer with the characters that storable has escaped in its reason.
func (c Conn) withReason(ctx context.Context, answer string) (string, error) {
	var refusal wireRefusal
	if json.Unmarshal([]byte(answer), &refusal) != nil || !storedEscape.MatchString(refusal.Reason) {
		return answer, nil
	}
	if isUnicode, err := c.isUnicode(ctx); isUnicode || err != nil {
		return answer, err
	}
	refusal.Reason = storedEscape.ReplaceAllStringFunc(refusal.Reason, unescape)
	return jsonOf(refusal)
}

func (c Conn) isUnicode(ctx context.Context) (bool, error) {
	query := unicodeOnPostgreSQL
	if c.dialect == MySQL {
		query = unicodeOnMySQL
	}
	answer, err := c.query(ctx, query)
	return answer == "yes", err
}

func escape(character string) (escaped string) {
	for _, unit := range utf16.Encode([]rune(character)) {
		escaped += fmt.Sprintf(`\u%04x`, unit)
	}
	return escaped
}

func unescape(escaped string) (character string) {
	_ = json.Unmarshal([]byte(`"`+escaped+`"`), &character) // storedEscape matches only valid escapes
	return character
}
