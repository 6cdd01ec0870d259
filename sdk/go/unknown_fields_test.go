package trypact

import (
	"encoding/json"
	"testing"
)

type cartLine struct {
	Item string
	Gift bool `json:"gift,omitempty"`
}

type cart struct {
	Lines  []cartLine           `json:"lines"`
	ByShop map[string]*cartLine `json:"by_shop"`
	Extras map[string]any       `json:"extras"`
	Secret string               `json:"-"`
	Gift   bool                 `json:"gift,omitempty"`
}

func (c cart) MarshalJSON() ([]byte, error) {
	type fields cart
	return json.Marshal(struct {
		fields
		Count int `json:"count,omitempty"`
	}{fields(c), len(c.Lines)})
}

func TestDecodeAllFieldsNamesADroppedField(t *testing.T) {
	for payload, path := range map[string]string{
		`{"fee": 0}`:                              "$.fee",
		`{"secret": "x"}`:                         "$.secret",
		`{"lines": [{}, {"wrap": false}]}`:        "$.lines[1].wrap",
		`{"by_shop": {"a": {"wrap": {}}}}`:        "$.by_shop.a.wrap",
		`{"count": 1, "lines": [{"wrap": 1}]}`:    "$.lines[0].wrap",
		`{"gift": false, "zfee": 3}`:              "$.zfee",
		`{"lines": [{"gift": false, "zfee": 3}]}`: "$.lines[0].zfee",
	} {
		err := decodeAllFields([]byte(payload), new(cart))
		if err == nil || err.Error() != path+" is unknown" {
			t.Errorf("%s: got %v", payload, err)
		}
	}
}

func TestDecodeAllFieldsAcceptsEachFieldThatItsTypeReadsOrWrites(t *testing.T) {
	for _, payload := range []string{
		`{"lines": [{"item": "tea", "gift": false}], "extras": {"any": 1}}`,
		`{"lines": [{"item": "tea"}], "count": 1}`,
		`{"unset": null}`,
		`{"gift": false, "new": null}`,
		`{"lines": [{"gift": false, "new": null}]}`,
		`{"lines": [{"gift": false}], "count": 1}`,
	} {
		if err := decodeAllFields([]byte(payload), new(cart)); err != nil {
			t.Errorf("%s: got %v", payload, err)
		}
	}
}
