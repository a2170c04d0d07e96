"""Words that the detectors know beyond Faker's lists, in their folded form."""


def word_set(words: str) -> frozenset[str]:
    """Return the words of a text."""
    return frozenset(words.split())


DETERMINERS = word_set("""
    a an the this that these those my your his her its our their some any no each every
    der die das dem den ein eine einen einem einer kein keine
""")
# No name is spelled like one of these in lower case.
FUNCTION_WORDS = DETERMINERS | word_set("""
    i im me you we it she they him them us am is are was were be been has have had does did can could would should
    and or but if as at by for from in into of on to with about here there not yes ok okay please thanks thank hi hello
    hey dear regards speaking calling again who what when where why how else nothing bye goodbye cheers
    und oder ist mit bei hier
""")
ORGANIZATIONS = word_set("""
    clinic hospital medical health healthcare center centre university institute college school pharmacy dental
    ltd limited inc llc plc gmbh corp corporation company group energy electric gas water telecom broadband mobile
    insurance bank airlines airways motors logistics services solutions systems support team hotel store
""")
PLACES = word_set("""
    abbey academy airbase aircraft airfield airport aquarium arena avenue bar base basilica bay beach boulevard bridge
    building cafe canal canyon castle cathedral cemetery chapel church cinema cinemas city club county court creek dam
    depot district dock factory falls farm field forest fort fountain gallery garden gardens gate grill hall harbor
    harbour heights highway hill hills house inn island islands junction lake library lighthouse lodge mall manor market
    memorial mill mine monument mountain mountains museum observatory palace park peak pier plaza port province
    refuge reserve reservoir resort restaurant river road springs square stadium station street temple terminal theater
    theaters theatre theatres tower town township trail tunnel valley viaduct village wharf zoo
""")
# First names that Faker lacks, and that are ordinary words unless somebody is greeted by them.
GREETED_NAMES = word_set("""
    ash basil brook candy carter charity cherry clay cliff cooper drake eve fern ginger heath hope kit may miles olive
    pat pearl piper poppy reed rich rob rod ruby rusty sage sawyer scarlet sky violet wade will willow wren
""")
# Ordinary words that are also somebody's first or last name.
ALSO_NAMES = word_set("""
    abbey abbot acre alder amber angel apple april arch archer arrow ash aspen august autumn bacon badger bail bailey
    baker ball banks barber bark barker barley barn baron barrow basil bass bath bay beach beam bean bear beard beck
    beech beer bell bench berry best bill birch bird bishop black blade blank bliss block blood bloom blossom blue
    blunt board bolt bond bone book booth bottom bow bower box brain branch brand brass brewer brick bridge bridges
    bright brook brooks broom brown buck bud bull bunch burden burn burns burr bush butcher butler butter button cable
    cage camp candy cane cannon cap card carpenter carrier carter case cash castle chamber chambers chance chaplain
    chapel charity chase cheek cherry child chin chip christmas church clay clear clement clerk cliff close cloud coffee
    cold collar colon comfort cone cook cooper cope copper coral cork corn corner cotton couch court crab craft cramp
    crane creek crisp crook crop cross crouch crow crown crystal curry cutter daily daisy dale dark darling dawn day
    deal dean dear deer dew diamond dial dice dock dodge dose dove down downs drake draper drew driver duck duke dunn
    dust dye eagle earl early east eve fair faith falcon fall farmer fast fawn fee fell fern ferry fever field fields
    finch fine finger fish fisher flag flesh fleet flint flood flora flower flowers foot force ford forest fort fortune
    foster fountain fox frank free freeze french friend frost fry fuller gable gale gall gamble garden gardener garland
    gates gay gear gene gentle german gill ginger glad glass glen gold golden good goodwill gore grace grain grant
    grass grave graves gray green grey grief groom gross grove guard guest gun guy hail hair hale hall ham hammer hand
    hardy hare harmony harp hart hatch hawk hay hazel head heal heart heath heather hedge herb herring high hill hood
    hook hope hopper horn horse house hug hunt hunter hurt hyde ice iris iron ivory ivy jack jade jasmine jet jewel
    jolly joy judge june just justice keen kettle key kid kidney king kit kitchen knee knight knot lace lake lamb lamp
    lance land lane large lark last law lawn lay lea lead leaf lean leak ledger lee leech lemon light lily link lion
    little liver lock lodge long lord love low luck lung lynch main major mann manor maple marble march marina marine
    mark marks marrow marsh marshal mason mass master max may mayor meadow means meek melody mercy merry mild miles mill
    miller mills miner mint mole money monk moody moon moor more morning moss mount mouse nail neat nettle new nice
    nick night noble noon north nurse nut oak ocean olive orange organ pace pack page pain palm park parks parish
    parson pass pat patch patience payer peace peach peak pearl peck peel pen penny pepper piper pick pierce pike pill
    pine pink pitt plant plum plumb pond pool pope poppy port porter post pot potter pound power powers price pride
    priest prime prince prior prosper quick rain rainbow ram ranch ransom rash raven ray read reading real red reed
    rest rice rich rider ridge right ring river rivers roach rob robin rock rod roof root rose rough round rouse row
    royal ruby rush rust rusty sage sailor saint salmon salt sample sand sands sandy savage sawyer scales scarlet
    scott sea seal seed sergeant settle shade sharp shaw shell shepherd shield shields shin shine ship shock shore short
    silk silver singer skin skinner sky slate slater small smart smith snow sole sore south spain spark sparks sparrow
    spear speed spice spring springs spur squire stack staff stage stamp staple star stark start steel steele stern
    still sting stock stone storm story stout strange straw street strong stump sugar summer summers sun sunny swan
    sweet swift sword tailor tan tanner tape teal temple thorn thrush tickle tiller tinker toll tone tongue tooth tower
    town trace train tree trip trout true tuck tucker turner twist vale valley van vein vest victor vine violet wade
    wage wait waite wake walker wall walls ward warden ware warm warren wash watch water waters watt watts wax way
    weaver web weed week weeks well wells west whale wheat wheeler white wild will willow wind wine wing winter winters
    wise witt wolf wood woods wool work worth wren yard yearly young zone
    bauer baum becker berg braun brandt busch engel fieber fink fischer frei fuchs gross hahn herz jager jung kaiser
    klein koch konig kraft kranz krebs kurz lang mai meister muller richter ritter roth sauer schneider schwarz sommer
    stein stern vogel wald weber weiss winkel
    blanc blanco bravo campo costa cruz flores leon luna mora noir petit rey rio rosa rossi sol torres vega
""")
