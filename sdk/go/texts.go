package trypact

import (
	"bytes"
	"encoding/json"
	"errors"
	"regexp"
)

// An escape sequence in JSON. The group is half of a surrogate pair without its other half.
var escapes = regexp.MustCompile(
	`(?i)\\ud[89ab]\w\w\\ud[c-f]\w\w|(\\ud[89a-f]\w\w)|\\ufffd|\\.`)

var (
	errInvalidText = errors.New(
		"trypact: a string is not valid UTF-8; allowed: whole characters, or a []byte for other data")
	errHalfCharacter = errors.New("a string has half of a surrogate pair; allowed: whole characters")
)

// encode writes a payload or a result. It fails if encoding/json has replaced invalid bytes, which
// shows as the escape of U+FFFD, because encoding/json does not escape that character itself.
func encode(value any) ([]byte, error) {
	encoded, err := json.Marshal(value)
	if replacement := []byte(`\ufffd`); bytes.Contains(encoded, replacement) {
		for _, escape := range escapes.FindAll(encoded, -1) {
			if bytes.Equal(escape, replacement) {
				return nil, errInvalidText
			}
		}
	}
	return encoded, err
}

// checkSurrogates fails if encoding/json has read half of a surrogate pair as U+FFFD. The JSON of
// the decoded value has only the fields that the handler reads.
func checkSurrogates(sent, read []byte) error {
	if bytes.ContainsRune(read, '\ufffd') {
		for _, escape := range escapes.FindAllSubmatch(sent, -1) {
			if escape[1] != nil {
				return errHalfCharacter
			}
		}
	}
	return nil
}
