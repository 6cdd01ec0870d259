package trypact

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
)

const (
	mask              = "***"
	defaultSecretKeys = "password,token,secret,card,iban,cvv"
	// A shorter secret, such as the month of a card, is not masked, because it occurs in most texts
	// by chance.
	secretBytesMin = 3
	// Databases and validators truncate and escape a value, so each piece of this length is masked.
	pieceBytes = 8
)

// Matches the places where databases, drivers and ORMs quote values. These values are always
// masked, because they may come from another payload.
var quotedValues = regexp.MustCompile(
	`(?m)(Failing row contains |Key \([^=\n]*\)=|\[parameters: |\nparams: |dup key: ` +
		`|Duplicate entry |ncorrect \w+ value: |invalid input (?:syntax|value) for [^:\n]*: )` +
		`.*?( for key .*| for column .*| already exists\.| is not present in .*|$)`)

// Anything that people type between or around keys: spaces, invisible characters, brackets, quotes,
// punctuation and undecodable bytes. Splitting a key by mistake leaks nothing, because a name that
// contains the key contains its parts too.
var keySeparators = regexp.MustCompile(
	`\\[nrt]|[\p{Z}\p{Cc}\p{Cf}\p{Ps}\p{Pe}\p{Pi}\p{Pf},;:|/+&=<>*"'\x60\\\x{3001}\x{ff0c}\x{ff1b}\x{fffd}]`)

// secretKeys returns the lower-case texts, one of which the name of a secret field contains.
func secretKeys() []string {
	setting := strings.ToLower(os.Getenv("TRYPACT_REDACT_KEYS"))
	keys := strings.Fields(keySeparators.ReplaceAllString(setting, " "))
	switch {
	case len(keys) == 0:
		return strings.Split(defaultSecretKeys, ",")
	case slices.Equal(keys, []string{"off"}):
		return nil
	}
	return keys
}

// secrets holds the JSON that a handler has received: its payload, and the results that it can
// read. The documents are decoded only after a failure.
type secrets struct{ documents [][]byte }

// secretsOf returns the secrets of a batch.
func secretsOf(calls []incomingCall) *secrets {
	all := &secrets{}
	for _, call := range calls {
		all.documents = append(all.documents, call.secrets.documents...)
	}
	return all
}

// mask returns a text without the values of the secret fields, and without the values that a
// database quotes.
func (s *secrets) mask(text string) string {
	keys := secretKeys()
	if s == nil || len(keys) == 0 {
		return text
	}
	pieces := map[string]bool{}
	for _, document := range s.documents {
		var value any
		decoder := json.NewDecoder(bytes.NewReader(document))
		decoder.UseNumber()
		if decoder.Decode(&value) == nil {
			addPieces(pieces, value, keys, false)
		}
	}
	var masked strings.Builder
	hiddenUntil := -1
	for start := 0; start < len(text); start++ {
		follows := start <= hiddenUntil
		for end := start + secretBytesMin; end <= min(start+pieceBytes, len(text)); end++ {
			if pieces[text[start:end]] {
				hiddenUntil = max(hiddenUntil, end)
			}
		}
		if start >= hiddenUntil {
			masked.WriteByte(text[start])
		} else if !follows {
			masked.WriteString(mask)
		}
	}
	return quotedValues.ReplaceAllString(strings.ToValidUTF8(masked.String(), ""), "${1}"+mask+"${2}")
}

func addPieces(pieces map[string]bool, value any, keys []string, isSecret bool) {
	switch value := value.(type) {
	case map[string]any:
		for name, each := range value {
			isInName := func(key string) bool { return strings.Contains(strings.ToLower(name), key) }
			addPieces(pieces, each, keys, isSecret || slices.ContainsFunc(keys, isInName))
		}
	case []any:
		for _, each := range value {
			addPieces(pieces, each, keys, isSecret)
		}
	case string, json.Number:
		secret := fmt.Sprint(value)
		width := min(len(secret), pieceBytes)
		for start := 0; isSecret && start+width <= len(secret); start++ {
			pieces[secret[start:start+width]] = true
		}
	}
}

// maskedError stands for an error in the log. It has no Unwrap, because error trackers print the
// text of each wrapped error.
type maskedError struct {
	text     string
	original error
}

func (m maskedError) Error() string        { return m.text }
func (m maskedError) Is(target error) bool { return errors.Is(m.original, target) }
func (m maskedError) As(target any) bool   { return errors.As(m.original, target) }

// masked returns an error for the log: err itself, unless its text or a cause has a secret.
func (s *secrets) masked(err error) error {
	for _, cause := range causes(err) {
		// slog's text handler uses this format, in which some errors add their stack.
		if text := fmt.Sprintf("%+v", cause); s.mask(text) != text {
			text = s.mask(fmt.Sprintf("%+v", err))
			if names := classes(err); names != nil {
				text += " (" + strings.Join(names, ":") + ")"
			}
			return maskedError{text, err}
		}
	}
	return err
}
